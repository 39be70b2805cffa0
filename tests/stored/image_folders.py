"""Writes af6bbbb6/image_folders.tar.xz. Run it in an empty folder, with that release's `src` and
today's `tests/federated` and `tests/helpers` on PYTHONPATH.

`server` is a plain run of three real sites. `study` is a folder of `fed train`, whose report and
`predictions` show patients. The frozen backbones are left out, since the seed gives them.
"""

import os
import shutil
import tarfile
from pathlib import Path


def main():
    import pytest
    from test_secure_default import HEAD, Server, draw_sites

    from thinwire.federated.study import train_images
    from thinwire.report import render

    os.environ["XDG_CACHE_HOME"] = os.environ["XDG_STATE_HOME"] = os.path.abspath("own")
    draw_sites()
    with pytest.MonkeyPatch.context() as patch:
        Server(patch)("server")
    shutil.copytree("data/east", "flawed")
    Path("flawed/train/a/JaneDoe.png").write_text("damaged")
    train_images("flawed", model=HEAD, clients=2, rounds=1, baselines=(), out="study")
    render("study")

    def anonymous(member):
        if not member.name.endswith(".safetensors"):
            return member.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)

    with tarfile.open("image_folders.tar.xz", "w:xz") as archive:
        for name in ("server", "study", "flawed"):
            archive.add(name, filter=anonymous)


if __name__ == "__main__":
    main()
