"""What the ranks of `run --hosts` get before their start, where no script has read anything yet."""

import importlib.util
import sys
from types import SimpleNamespace

import pytest

from thinwire.hosts._files import bundle as _bundle
from thinwire.hosts._files.bundle import make_bundle
from thinwire.hosts._files.sending import announcement

STATE = b"PK\0\0\0state_dict"
CLIPS = {"clips/a/1.wav": "", "clips/b/2.wav": ""}
OTHERS = {"letters/ann.txt": "", "notes.txt": ""}


def for_ranks(*arguments, **options):
    return make_bundle(["t.py", *arguments], for_ranks=True, **options)


def data_of(bundle):
    return {file.name for file in bundle.files} - {"t.py", "c.yaml", "index.csv"}


@pytest.mark.parametrize(
    ("code", "further"),
    [
        ("Path('clips').glob('*/*.wav')", {}),
        ("Path('clips').rglob('*.txt')", {}),
        ("glob.glob('*/*/*.wav')", {}),
        ("ImageFolder(Path(__file__).parent / 'clips')", {}),
        ("p.add_argument('--data', default='./clips'); load(args.data)", {}),
        ("def load(root='clips'): return os.listdir(root)", {}),
        ("os.makedirs('clips', exist_ok=True); Clips('clips')", {}),
        ("glob(f'clips/{name}/*')", {}),
        ("kind = 'ips'; os.listdir(f'cl{kind}')", {}),
        ("p.add_argument('--config', default='c.yaml')", {"c.yaml": "data_dir: clips"}),
        ("Songs(safe_load(open('c.yaml'))['songs'])", {"c.yaml": "songs: clips"}),
        ("read_csv('index.csv')", {"index.csv": "clips/a/1.wav,0\nclips/b/2.wav,notes.txt"}),
    ],
)
def test_the_data_that_the_code_leads_to_is_sent(project, code, further):
    project({"t.py": code, **CLIPS, **OTHERS, **further})
    assert data_of(for_ranks()) == set(CLIPS)


@pytest.mark.parametrize(
    "code",
    [
        "net(batch['letters']); print('notes.txt')",
        "if task == 'letters': run({'letters': 1})",
        "p.add_argument('letters', help='notes.txt')",
        "os.makedirs('letters'); open(os.path.join('letters', 'ann.txt'), 'w')",
    ],
)
def test_a_word_that_is_no_input_sends_nothing_and_is_not_advised(project, code):
    project({"t.py": code, **OTHERS})
    bundle = for_ranks()
    assert (data_of(bundle), bundle.remarks, bundle.unsent) == (set(), [], [])


def test_an_argument_chooses_the_part_of_a_folder_that_is_too_large(project, monkeypatch):
    project({"t.py": "load(os.path.join('clips', args.set))", **dict.fromkeys(CLIPS, "1")})
    monkeypatch.setattr(_bundle, "_MAX_GUESSED_BYTES", 1)
    assert data_of(for_ranks("--set", "b")) == {"clips/b/2.wav"}


def test_yolos_labels_go_with_its_images(project):
    files = {"set/images/train/1.jpg": "", "set/labels/train/1.txt": ""}
    project({"t.py": "train(data='c.yaml')", "c.yaml": "train: set/images/train", **files})
    assert data_of(for_ranks()) == set(files)


def test_a_named_folder_keeps_its_secrets_and_the_limits(project, monkeypatch):
    project({"t.py": "Clips('clips')", **CLIPS, "clips/kaggle.json": "{}", "clips/.env": ""})
    bundle = for_ranks()
    assert (data_of(bundle), bundle.unsent) == (set(CLIPS), ["clips/kaggle.json"])
    assert for_ranks(files=False).files == []
    monkeypatch.setattr(_bundle, "_MAX_GUESSED_BYTES", 1)
    bundle = for_ranks()
    assert (data_of(bundle), bundle.unsent) == (set(), ["clips"])
    assert data_of(for_ranks(send=["clips"])) == set(CLIPS)


@pytest.mark.parametrize(
    ("code", "arguments"),
    [
        ("torch.save(net.state_dict(), 'model.pt')", ""),
        ("path = Path('.') / 'model.pt'; torch.save(net, path); print(getsize(path))", ""),
        ("export(net, 'model.pt'); torch.load(args.data)", ""),
        ("torch.save(net, 'model.pt'); barrier(); torch.load('model.pt')", ""),
        ("torch.save(net, args.keep)", "--keep model.pt"),
        ("torch.save(net, cfg['model_path'])", "c.yaml"),
        ("logging.basicConfig(filename='train.log')", ""),
        ("open(args.file, 'w')", "--file train.log"),
    ],
)
def test_an_earlier_runs_result_is_not_sent(project, code, arguments):
    project({"t.py": code, "model.pt": STATE, "train.log": "", "c.yaml": "model_path: model.pt"})
    bundle = for_ranks(*arguments.split())
    assert (data_of(bundle), bundle.remarks) == (set(), [])


@pytest.mark.parametrize(
    ("code", "arguments"),
    [
        ("max(glob('trial/*.pth'))", ""),
        ("torch.load(f'trial/e{number}.pth')", ""),
        ("os.listdir('trial')", ""),
        ("os.listdir(args.run)", "--run trial"),
        ("os.listdir(args.output_dir)", "--output_dir trial"),
    ],
)
def test_old_checkpoints_are_not_sent_ahead(project, code, arguments):
    names = ["trial/e1.pth", "trial/e2.pth", "trial/3/a.pt"]
    project({"t.py": code, **dict.fromkeys(names, STATE)})
    bundle = for_ranks(*arguments.split())
    assert (data_of(bundle), bundle.remarks) == (set(), [])
    assert data_of(for_ranks(send=["trial"])) == set(names)


def test_tensors_that_are_only_read_are_sent(project):
    files = {"teacher.pt": STATE, "shards/0.pt": "", "shards/1.pt": ""}
    project({"t.py": "torch.jit.load('teacher.pt'); glob('shards/*.pt')", **files})
    assert data_of(for_ranks()) == set(files)


@pytest.mark.parametrize(
    "line",
    [
        "sys.path.append('..')",
        "sys.path.append(os.path.abspath(os.path.join(os.path.dirname(__file__), '..')))",
        "sys.path.insert(0, dirname(dirname(abspath(__file__))))",
        "ROOT = Path(__file__).resolve().parents[1]; sys.path.insert(0, str(ROOT))",
        "PYTHONPATH",
    ],
)
def test_a_project_above_the_working_folder_keeps_its_layout(project, monkeypatch, line):
    code = f"{line}\nfrom model.net import Net\nopen('../data/a.txt')"
    names = ["data/a.txt", "data/b.txt", "model/net.py", "trainer/t.py"]
    folder = project({**dict.fromkeys(names, ""), "trainer/t.py": code, **OTHERS})
    monkeypatch.chdir(folder / "trainer")
    monkeypatch.setenv("PYTHONPATH", ".." * (line == "PYTHONPATH"))
    bundle = for_ranks(str(folder / "data/b.txt"))
    assert [file.name for file in bundle.files] == names
    assert (bundle.working_folder, bundle.command) == ("trainer", ["t.py", "../data/b.txt"])
    assert ("." in bundle.import_folders) == (line == "PYTHONPATH")


@pytest.mark.parametrize("way", ["PYTHONPATH", "a path file", "a finder", "none"])
def test_a_script_in_a_subfolder_finds_the_projects_package_as_it_does_here(
    project, monkeypatch, way
):
    folder = project({"tools/t.py": "import zoo", "zoo/__init__.py": ""})

    def find_spec(name, *_):
        return importlib.util.spec_from_file_location(name, folder / name / "__init__.py")

    # The first entry is the launcher's own, which a script doesn't get.
    path = [str(folder), *sys.path, *[str(folder)] * (way == "a path file")]
    finders = [*sys.meta_path, *[SimpleNamespace(find_spec=find_spec)] * (way == "a finder")]
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", "./" * (way == "PYTHONPATH"))
        patch.setattr(sys, "path", path)
        patch.setattr(sys, "meta_path", finders)
        bundle = make_bundle(["tools/t.py"], for_ranks=True)
    assert bundle.import_folders == ["."] * (way != "none")


def test_a_tokenizer_goes_with_the_package_that_it_lies_in_and_other_files_are_named(project):
    sent = ["model/__init__.py", "model/tokenizer.json", "model/tokenizer_config.json"]
    code = "import model; AutoTokenizer.from_pretrained('model')"
    project({"t.py": code, **dict.fromkeys([*sent, "model/notes.txt"], "")})
    bundle = for_ranks()
    assert data_of(bundle) == set(sent)
    assert bundle.remarks == ["not sent (apart from its code; --send adds it): model"]


def test_a_plain_project_is_listed_in_a_line_that_shows_an_odd_file(project):
    project({"t.py": "Clips('c')", **{f"c/{n}.wav": "" for n in range(99)}, "c/diary.txt": ""})
    assert announcement(for_ranks(), "b") == ["b gets 101 files, 10 B: c/*.wav, c/diary.txt, t.py"]


def test_no_line_calls_a_checkpoint_unsent_that_follows_on_demand(project):
    project({"t.py": "", "out/5/checkpoint.pth": STATE, "out/log.txt": ""})
    bundle = for_ranks("--output_dir", "out", "--resume", "out/5")
    assert (data_of(bundle), bundle.remarks) == (set(), [])


@pytest.mark.parametrize("is_for_ranks", [True, False])
@pytest.mark.parametrize(
    ("arguments", "names"),
    [
        ("--dataset d/a.txt#80", "d/a.txt"),
        ("--dataset=d/a.txt#80,b.json#9", "b.json d/a.txt"),
        ("--x b.json:train", "b.json"),
        ("--x b.json@0.5", "b.json"),
        ("--x d/a.txt[:100]", "d/a.txt"),
        ("--x d/*.txt::en", "d/a.txt"),
        ("--x 0.7:d/a.txt+0.3:b.json", "b.json d/a.txt"),
        ("--x train=b.json", "b.json"),
        ("--x e#1/c.txt#5", "e#1/c.txt"),
        ("--dataset d#80", "d/a.txt"),
        ("--device d:0 --model org/name@main --x d/gone.txt#3", ""),
        ("--data server:~/private.txt --x .env#1 kaggle.json:a", ""),
    ],
)
def test_a_path_that_is_joined_to_more_is_sent(project, arguments, names, is_for_ranks):
    files = ["t.py", "d/a.txt", "b.json", "e#1/c.txt", "../private.txt", ".env", "kaggle.json"]
    project(dict.fromkeys(files, ""))
    bundle = make_bundle(["t.py", *arguments.split()], for_ranks=is_for_ranks)
    assert (data_of(bundle), bundle.command[1:]) == (set(names.split()), arguments.split())


def test_a_joined_path_is_rewritten_for_the_joiner_and_a_sentence_names_nothing(project):
    folder = project({"t.py": "", "a.txt": "", "b.txt": "", "c.txt": "", **OTHERS})
    project({"c.yaml": f"data: 0.5 {folder}/b.txt 0.5 c.txt\nprompt: read notes.txt or letters"})
    bundle = for_ranks("c.yaml", f"--dataset={folder}/a.txt#80")
    assert (data_of(bundle), bundle.command[-1]) == (
        {"a.txt", "b.txt", "c.txt"},
        "--dataset=a.txt#80",
    )
    [settings] = [source for source in bundle.sources if isinstance(source, bytes)]
    assert b'data: "0.5 b.txt 0.5 c.txt"' in settings


@pytest.mark.parametrize("key", ["checkpoint_dir", "cache_dir", "output_dir"])
def test_a_named_file_beats_the_guess_about_its_folder_and_goes_alone(project, key):
    project(dict.fromkeys(["t.py", "base/tokenizer.model", "base/z.txt", "base/kaggle.json"], ""))
    project({"c.yaml": f"tokenizer: {{path: base/tokenizer.model}}\n{key}: base"})
    project({"index.csv": "base/tokenizer.model\nbase/z.txt"})
    bundle = for_ranks("c.yaml", "index.csv", "base/kaggle.json")
    assert data_of(bundle) == {"base/tokenizer.model"}
    assert for_ranks("c.yaml", files=False).files == []


def test_a_named_folder_goes_from_a_folder_that_may_be_no_output(project):
    project({"t.py": "", "w/set/a/1.txt": "", "w/other": "", "w/5/last.pt": STATE})
    words = ["--data", "w/set", "--resume", "w/5"]
    assert data_of(for_ranks(*words, "--work_dir", "w")) == {"w/set/a/1.txt"}
    assert data_of(for_ranks(*words, "--output_dir", "w")) == set()


def test_no_line_calls_a_checkpoints_settings_unsent_which_follow_with_it(project):
    project({"t.py": "", "out/last/model.safetensors": STATE, "out/last/train.json": "{}"})
    assert for_ranks("--output_dir=out", "--config_path=out/last/train.json").remarks == []
