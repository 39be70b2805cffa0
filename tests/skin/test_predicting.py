"""A trained folder on the command line and behind the page."""

import base64
import http.client
import json
import shutil
import subprocess
import sys
import threading

import pytest
import torch
from PIL import Image

from thinwire.cli.main import main
from thinwire.errors import InputError
from thinwire.skin.detector import box_iou
from thinwire.skin.encoders import Batch
from thinwire.skin.model import load_model
from thinwire.skin.page import MAX_BYTES, page_server
from thinwire.skin.settings import NOTICE

pytestmark = pytest.mark.slow


@pytest.fixture
def skin(monkeypatch, capsys):
    def run(*words):
        monkeypatch.setattr(sys, "argv", ["thinwire", "skin", *map(str, words)])
        monkeypatch.setattr(sys, "path", list(sys.path))
        with pytest.raises(SystemExit) as end:
            main()
        return end.value.code, *capsys.readouterr()

    return run


def test_a_bad_file_gets_its_own_error_and_a_strange_one_a_warning(skin, trained, draw, tmp_path):
    (tmp_path / "a.jpg").write_text("no image")
    draw(999, "melanoma")[0].save(tmp_path / "b.png")
    Image.new("RGB", (1, 1), "blue").save(tmp_path / "c.png")
    code, out, _ = skin("predict", trained, tmp_path, "--json")
    bad, good, strange = json.loads(out)
    assert (code, set(bad)) == (1, {"image", "error"})
    assert (good["label"], good["warning"], good["notice"]) == ("melanoma", None, NOTICE)
    assert sum(good["probabilities"].values()) == pytest.approx(1)
    assert "unlike the training images" in strange["warning"]
    out = skin("predict", trained, tmp_path)[1]
    assert all(text in out for text in ("a.jpg: error", "<b>red [x]", "warning:", NOTICE))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--epochs 3", "without --fine-tune"),
        ("--ensemble smal", "small"),
        ("--clinic clinc", "no such column"),
        ("--clinic clinic --fine-tune", "frozen backbones"),
        ("--fine-tune --lr nan", "between 0 and 1"),
    ],
)
def test_wrong_options_are_refused(skin, images, tmp_path, words, message):
    code, _, errors = skin("train", images.root, "--out", tmp_path, *words.split())
    assert code == 2
    assert message in errors


def test_the_box_is_in_pixels_of_the_upright_photo(model, draw, tmp_path):
    (image, box), exif = draw(999, "nevus"), Image.Exif()
    exif[0x0112] = 6
    image.resize((2880, 1920)).rotate(90, expand=True).save(tmp_path / "a.jpg", exif=exif)
    (result,) = model.predict([tmp_path / "a.jpg"])
    assert result["size"] == [2880, 1920]
    assert box_iou([result["box"]], [[30 * x for x in box]]) > 0.7


def test_an_image_without_a_box_is_classified_whole(model, draw):
    batch = Batch(1, lambda _: draw(999, "nevus")[0])
    boxes, (whole, cropped) = model.encoders.encode(batch, 0 * model.tensors["detector"])
    assert boxes == [[]]
    assert torch.equal(whole, cropped)


@pytest.mark.parametrize("name", ["skin.json", "heads.safetensors", "backbones/0/config.json"])
def test_a_copied_folder_holds_no_code_and_damage_is_reported(trained, tmp_path, name):
    copy = shutil.copytree(trained, tmp_path / "copy")
    endings = {path.suffix or path.name for path in copy.rglob("*.*")}
    assert endings == {".json", ".safetensors", ".html", ".thinwire-outputs"}
    assert len(load_model(copy).classes) == 3
    (copy / name).write_text("{}")
    with pytest.raises(InputError, match="can't be loaded"):
        load_model(copy)


@pytest.fixture
def address(model):
    with page_server(model, 0) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield "{}:{}".format(*server.server_address)
        server.shutdown()


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 400),
        ({"Content-Length": str(MAX_BYTES + 1)}, 413),
        ({"Content-Length": "-1"}, 411),
        ({"Host": "other.example"}, 403),
        ({"Origin": "http://other.example"}, 403),
    ],
)
def test_the_page_refuses_with_a_reason(address, headers, status):
    assert address.startswith("127.0.0.1:")
    connection = http.client.HTTPConnection(address, timeout=60)
    connection.request("POST", "/predict", b"", headers)
    with connection.getresponse() as reply:
        assert (reply.status, "error" in json.load(reply)) == (status, True)


DROP = """new Promise((done) => {
  const dataTransfer = new DataTransfer();
  dataTransfer.items.add(new File([Uint8Array.from(atob("%s"), (c) => c.charCodeAt())], "a.png"));
  document.dispatchEvent(new DragEvent("drop", {dataTransfer}));
  setInterval(() => document.body.innerText.includes("Working") ||
    done(document.body.innerText + document.querySelectorAll("#photo i").length), 20);
})"""
CHROMIUM = (
    "exec timeout 200 chromium --headless --disable-gpu --remote-debugging-pipe --no-first-run "
    "$([ $(id -u) = 0 ] && echo --no-sandbox) --disable-component-update --disable-sync "
    "--disable-background-networking --host-resolver-rules='MAP * ~NOTFOUND, EXCLUDE 127.0.0.1' "
    '--no-proxy-server --user-data-dir="$0" about:blank 3<&0 4>&1 >/dev/null 2>&1'
)


@pytest.mark.skipif(not shutil.which("chromium"), reason="needs Chromium")
def test_a_photo_dropped_in_chromium_shows_its_box_and_probabilities(address, images, tmp_path):
    def wait(key, value):
        while True:
            line = b"".join(iter(lambda: browser.stdout.read(1) or b"\0", b"\0"))
            if (message := json.loads(line)).get(key) == value:
                return message.get("result")

    def call(method, **params):
        message = {"id": 1, "method": method, "params": params, **session}
        browser.stdin.write(json.dumps(message).encode() + b"\0")
        return wait("id", 1)

    def drop(data):
        script = DROP % base64.b64encode(data).decode()
        return call("Runtime.evaluate", expression=script, awaitPromise=True)["result"]["value"]

    session, pipes = {}, {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(["sh", "-c", CHROMIUM, tmp_path], **pipes) as browser:
        target = call("Target.createTarget", url="about:blank")
        session = call("Target.attachToTarget", flatten=True, **target)
        call("Page.enable")
        call("Page.navigate", url=f"http://{address}/")
        wait("method", "Page.loadEventFired")
        shown, failed = drop((images.root / "40.png").read_bytes()), drop(b"text")
    assert all(text in shown for text in ("Most like <b>red [x]", "%", "100 MB", NOTICE))
    assert shown.endswith("1")
    assert "a.png: not an image" in failed
    assert "Most like" not in failed


@pytest.mark.slow
def test_the_command_trains_and_prints_its_table(skin, images, tmp_path):
    code, out, errors = skin("train", images.root, "--out", tmp_path, "--backbone", "small@64")
    assert code == 0, errors
    assert "test balanced accuracy" in out
    assert f"Report: {tmp_path / 'report.html'}" in out
