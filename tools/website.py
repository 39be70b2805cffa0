"""Builds the manual as a site with search, in build/site. A broken link is an error.

python tools/website.py && python -m http.server --bind 127.0.0.1 --directory build/site

The pages link to examples and tests outside docs/, so MkDocs gets a copy of the pages and of all
that they link to, in the layout of the repository. The menu follows docs/index.md.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

HOUSE = Path(__file__).parents[1]
BUILD = HOUSE / "build"
SOURCE = BUILD / "site-source"

SEARCH_WEIGHTS = {"guides": 3, "tutorials": 3, "internals/decisions": 0.3}
"""By folder: a search finds the guide to a subject before a table that mentions it."""

_GITHUB_SLUGS = "!!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}"
"""Gives a heading the anchor that GitHub gives it. MkDocs' own rule joins runs of hyphens."""

_LINK = re.compile(r'\]\(([^)\s#:]+)(?:#[^)]*)?\)|src="([^":]+)"')


def copy_pages() -> None:
    """Copy the pages, and the files that they link to."""
    shutil.rmtree(SOURCE, ignore_errors=True)
    for page in [
        *HOUSE.glob("*.md"),
        *(HOUSE / "benchmarks").rglob("*.md"),
        *(HOUSE / "docs").rglob("*.md"),
        HOUSE / "examples/README.md",
        HOUSE / "tests/cuda_standin/README.md",
    ]:
        linked = [(page.parent / "".join(x)).resolve() for x in _LINK.findall(page.read_text())]
        for file in filter(Path.is_file, [page, *linked]):
            copy = SOURCE / file.relative_to(HOUSE)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, copy)
    shutil.copyfile(HOUSE / "docs/site.css", SOURCE / "site.css")
    for folder, weight in SEARCH_WEIGHTS.items():
        for copy in (SOURCE / "docs" / folder).glob("*.md"):
            copy.write_text(f"---\nsearch:\n  boost: {weight}\n---\n{copy.read_text()}")


def menu() -> list[Any]:
    """The index's first pages, and a section for each further subject, from its landing page.

    The menu shows the pages' titles, because the links are parts of sentences.
    """
    index = "docs/index.md"
    found: list[Any] = [{"Home": "README.md"}, {"Contents": index}]
    found.append({"Start here": list(_linked(index, "Start here"))})
    for page, title in _linked(index, "Further subjects").items():
        found.append({title: [page, *_linked(page, "More on this subject")]})
    return found


def _linked(page: str, heading: str) -> dict[str, str]:
    """The pages to which one section links, each with the link's words."""
    text = (HOUSE / page).read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    links = re.findall(r"\[([^]]*)\]\(([^)#]+\.md)\)", text)
    folder = (HOUSE / page).parent
    return {(folder / x).resolve().relative_to(HOUSE).as_posix(): words for words, x in links}


def build() -> int:
    """Run MkDocs; returns its exit code."""
    config = {
        "site_name": "thinwire",
        "docs_dir": SOURCE.name,
        "site_dir": "site",
        "use_directory_urls": False,  # so that <img src> and the files themselves work
        "theme": {
            "name": "material",
            "font": False,  # so that a reader's browser calls no other server
            "features": ["content.code.copy", "toc.integrate"],
        },
        "extra_css": ["site.css"],
        "markdown_extensions": [
            "tables",
            "pymdownx.superfences",
            "pymdownx.highlight",
            {"toc": {"slugify": _GITHUB_SLUGS}},
        ],
        "validation": {"omitted_files": "warn", "anchors": "warn", "unrecognized_links": "warn"},
        "nav": menu(),
    }
    file = BUILD / "mkdocs.yml"
    # JSON is YAML, but a tag must stand without quotes.
    file.write_text(json.dumps(config, indent=1).replace(f'"{_GITHUB_SLUGS}"', _GITHUB_SLUGS))
    return subprocess.call([sys.executable, "-m", "mkdocs", "build", "--strict", "-f", file])


if __name__ == "__main__":
    copy_pages()
    sys.exit(build())
