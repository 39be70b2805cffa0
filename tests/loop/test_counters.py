"""A loop's counts are followed through the script's own code.

In each script, `# tells` marks the first line by which it could tell that its steps differ, and
`# own` the lines whose `len` must be the rank's own.
"""

import textwrap

import pytest

from thinwire.loop.base._code import Names
from thinwire.loop.dealing._source import counters_in, why_line_stops

NAMES = Names(
    loaders=frozenset(["loader", "sampler"]),
    optimizers=frozenset(["optimizer"]),
    libraries=frozenset(["torch", "dist", "time"]),
    foreign=frozenset(["torch", "dist", "time", "optimizer", "accelerator"]),
)

METER = """
class Meter:
    def update(self, value, n=1):
        self.sum += value * n; self.count += n; self.avg = self.sum / self.count
    def display(self, batch):
        print("[{}] {}".format(batch, self.avg))
"""


def script(step, before="", after=""):
    parts = [(before, 0), ("for epoch in epochs:\n bar = tqdm(enumerate(loader))", 0)]
    parts += [("for i, x in bar:", 1), ("loss = f(x); loss.backward()", 2), (step, 2), (after, 1)]
    return "\n".join(textwrap.indent(text, " " * depth) for text, depth in parts)


HARMLESS = [
    script("due, phase = time.time(), i % 2\nwait_until(due)\nif phase: optimizer.step()"),
    script("if i % 9 == 0: print(i, loss.item()); total = 0\ntotal += score(x)"),
    script("if (i + 1) % 4 == 0: scaler.step(optimizer); optimizer.zero_grad(); clip(model)"),
    script("if (i + 1) % 4 == 0 or i + 1 == len(loader): optimizer.step()  # own"),
    script("take(i % 2 == 1)", "def take(steps):\n if steps: optimizer.step()"),
    script("with model.no_sync() if i % 4 else nullcontext(): g(x)"),
    script("self.steps += 1; writer.add_scalar('loss', loss, self.steps)"),
    script("time.sleep(0.4 if i >= 140 else 0.04)", after="print(i + 1, file=open('n', 'w'))"),
    script("if i % 100 == 0:\n loss, seen = loss.item(), i * len(x)\n print(loss, seen)"),
    script("meter.update(loss, 4)\nif i % 9 == 0: meter.display(i)", METER, "save(meter.avg)"),
    script("total += loss", after="mean = total / len(loader)  # own\ntorch.save(mean, file)"),
    script("right += score(x)", after="plateau.step(100 * right / len(sampler))  # own"),
    script("total += loss; n += 1", after="dist.all_reduce(total); save(total / n)"),
    script("losses.append(loss)", after="save(losses, sum(losses) / len(losses))"),
    script("seen += x.tolist(); log = {}; log['lr'] = 1", after="json.dump(seen, file)"),
    script("loss += g(x); x['a'] = x['a'] * 2; h(loss, x)"),
    script("print(i / n)", "n = len(loader)", "OneCycleLR(optimizer, 2 * len(loader))"),
    script("print(i)", after="for i, x in enumerate(tests):\n if i == 0: show(x)"),
    script("if rank == 0 and time.time() > due: save(model); due = time.time() + 600"),
    script("g(next(model.parameters()))", after="bad += 1\nif bad > 3: break"),
]

TELLING = [
    script("if i % 9 == 0: evaluate()  # tells"),
    script("i % 9 or evaluate()  # tells"),
    script("if i % 9 == 0: scheduler.step()  # tells"),
    script("if i > 9: optimizer.step()  # tells"),
    script("if scheduler.last_epoch % 9 == 0: save()  # tells"),
    script("if i < skip:\n continue  # tells"),
    script("n += 1; maybe_save(n)  # tells"),
    script("n = n + 1\nmaybe(n)", "def maybe(k):\n if k % 9:\n  return  # tells\n save()"),
    script("y = next(unlabelled)  # tells"),
    script("(g(x) + i / 9 * h(x)).backward()  # tells"),
    script("model.noise = i / 9  # tells"),
    script("tau *= 0.99\ng(x, tau)  # tells"),
    script("n += 1", after="torch.save({'steps': n}, file)  # tells"),
    script("n += 1", "def save(state): torch.save(state, file)  # tells", "save(dict(n=n))"),
    script("n += 1", "def save(x): pass", "accelerator.save(n)  # tells"),
    script("state['n'] += 1", "state = {'n': 0}", "torch.save(state, file)  # tells"),
    script("log.append(i)", after="json.dump(log, file)  # tells"),
    script("n += 1; print(n, file=file)", "n = int(open('n').read())  # tells"),
    script("tokens += x.numel()", after="if tokens > limit:\n break  # tells"),
    script("total += loss", after="plateau.step(total)  # tells"),
    script("total += loss", "n = len(loader)", "print(total / n)  # tells"),
    script("total += loss / len(loader)  # tells"),
    script("total += loss", after="dist.all_reduce(total)\nprint(total / len(loader))  # tells"),
    script("if i % 4 == 3 or i + 1 == n: optimizer.step()  # tells", "n = len(loader)"),
    script("ys.append(x)", after="dist.all_gather(out, torch.cat(ys))  # tells"),
    script("scheduler.step(); groups[0]['lr'] /= 100  # tells"),
    script("scheduler.step(epoch + i / len(loader))  # tells"),
    script("meter.update(loss)", METER, "save(meter.count)  # tells"),
    script("a, b = 1, i\ng(a)\ng(b)  # tells"),
    script("n, total = n + 1, total + loss", after="save(n)  # tells"),
    script(
        "g(x)", "class Net:\n def forward(self, x):\n  self.n += 1\n  return x / self.n  # tells"
    ),
    script("g(x)", "def f():\n global n\n n += 1\no.register_step_post_hook(f)", "h(n)  # tells"),
    "def train(n):\n for i, x in enumerate(loader): n += 1\n return n\n"
    "while True:\n n = train(n)\n if n > 99:\n  break  # tells",
]  # fmt: skip


@pytest.mark.parametrize("source", HARMLESS + TELLING)
def test_a_count_may_only_print_accumulate_and_give_a_mean(source):
    lines = dict(enumerate(source.splitlines(), 1))
    loop = next(number for number, line in lines.items() if "for i, x in" in line)
    counters = counters_in({"train.py": source}, [("train.py", loop)], NAMES)
    places = [reason.split()[0] for reason in counters.reasons]
    assert places[:1] == [f"train.py:{n}" for n, line in lines.items() if "# tells" in line]
    assert counters.own_lengths == {("train.py", n) for n, line in lines.items() if "# own" in line}


@pytest.mark.parametrize(
    ("source", "line", "stops"),
    [
        ("for e in E:\n for x in tqdm(\n  loader): f(x)\n if stop: break", 2, False),
        ("for x in loader:\n for p in x: break\n def closure(): return 1", 1, False),
        ("for x in loader:\n n += 1\n if n > 99: break", 1, True),
        ("def f():\n for x in loader:\n  for p in x: return", 2, True),
        ("for x in itertools.islice(loader, 9): f(x)", 1, True),
        ("while step < 9:\n for x in loader: step += 1", 2, True),
        ("for step in steps:\n x = next(batches)", 2, True),
        ("for x in", 1, True),
    ],
)
def test_a_loop_that_may_stop_early_is_known_by_its_source(source, line, stops):
    assert bool(why_line_stops(source, line)) == stops
