"""A small GPT learns a text with DiLoCo, and continues a sentence.

    python examples/train_text.py --prompt "ROMEO:"
    torchrun --nproc-per-node 2 examples/train_text.py --data my_book.txt --prompt "It was"
    thinwire simulate office examples/train_text.py --by-speed
    thinwire compare examples/train_text.py --methods alone,ddp,diloco -- --steps 300

Each rank draws its own batches; they exchange their models every 30 steps.
"""

import argparse
import itertools
import math

import torch

import thinwire as tw
from thinwire.seeds import generator_for
from thinwire.tasks import Text


def main() -> None:
    parser = argparse.ArgumentParser(description="Train a small GPT and continue a sentence.")
    parser.add_argument("--method", default="diloco")
    parser.add_argument("--data", help="a text file; default: Shakespeare")
    parser.add_argument("--steps", type=int, default=1500)
    parser.add_argument("--batch", type=int, default=16, help="samples of one rank's step")
    parser.add_argument("--prompt", default="The ")
    parser.add_argument("--by-speed", action="store_true", help="faster ranks take more steps")
    args = parser.parse_args()

    task = Text(data=args.data)
    x, y = task.train_data()
    task.encode(args.prompt)  # an unknown character is refused before the training
    torch.manual_seed(0)
    model = task.model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)

    # The paper's outer momentum of 0.9 overshoots in so short a training. One rank needs none.
    mild = {"outer_lr": 1.0, "outer_momentum": 0.5 if tw.size() > 1 else 0.0}
    outer = {"every": 30, **mild} if args.method in ("diloco", "streaming") else {}
    method = "diloco:paper" if args.method == "diloco" else args.method
    pace = {"pace": "speed"} if args.by_speed else {}
    with tw.distribute(model, optimizer, method=method, **outer, **pace):
        own = generator_for(0, "batches", tw.rank())
        for step in itertools.chain.from_iterable(tw.rounds(args.steps)):
            optimizer.param_groups[0]["lr"] = (
                0.003 * (1 + math.cos(math.pi * step / args.steps)) / 2
            )
            index = torch.randint(len(x), (args.batch,), generator=own)
            optimizer.zero_grad()
            loss = task.loss(model, x[index], y[index])
            loss.backward()
            tw.log(loss=loss)
            optimizer.step()

    if tw.rank() == 0:
        accuracy, unseen = task.evaluate(model)
        print(f"unseen text: loss {unseen:.3f}, next character right {100 * accuracy:.1f} %")
        print(task.continue_text(model, args.prompt))


if __name__ == "__main__":
    main()
