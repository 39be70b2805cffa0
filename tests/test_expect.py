"""The figures of docs/expect.md follow from the pages of results that it links to.

Those pages are written from the stored runs, so this test fails when a new run changes a figure.
"""

import re
from collections.abc import Iterable
from pathlib import Path

HOUSE = Path(__file__).parents[1]


def section(page: str, heading: str = "") -> str:
    """The page from that heading on."""
    text = (HOUSE / page).read_text("utf-8")
    return text[text.index(f"# {heading}") :]


def first_table(page: str, heading: str = "") -> list[dict[str, str]]:
    lines = re.search(r"(?m)(?:^\|.*\n)+", section(page, heading))[0].splitlines()
    names, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines)
    return [dict(zip(names, row, strict=True)) for row in rows]


def number(cell: str) -> float:
    """The first one, which is the median where a range follows."""
    return float(re.search(r"-?[\d.]+", cell.replace("−", "-"))[0])


def span(figures: Iterable[float], digits: int) -> str:
    low, *_, high = sorted(figures)
    return f"{low:.{digits}f} to {high:.{digits}f}"


def claims_on_share() -> list[str]:
    long = first_table("benchmarks/sharing/share.md", "Six programs")
    scripts = section("benchmarks/sharing/share_scripts.md")
    count, median = re.search(r"median speed-up of these (\d+) is (\d+\.\d+)", scripts).groups()
    _, shared, ddp, _ = first_table("benchmarks/sharing/share.md", "LoRA")
    assert number(ddp["speed-up"]) < 1
    page = section("benchmarks/sharing/share.md")
    delayed = re.search(r"(?m)^\| kohya's .*`--delay` \|.*?\|.*?\| ([\d.]+) \|", page)[1]
    return [
        f"{span((number(row['speed-up']) for row in long), 2)} times as fast",
        f"{len(long)} public programs",
        f"median speed-up is {median}",
        f"{count} public scripts",
        f"`--delay`, which can raise the loss, it is {delayed} times as fast",
        re.search(r"The row of `share` needs (`--bits \d+`)", page)[1],
        f"{number(shared['speed-up'])} times as fast, while DDP",
        re.search(r"(\d+ of \d+) is the better estimate", scripts)[1] + " public scripts",
    ]


def claims_on_the_speed_of_run() -> list[str]:
    tls = first_table("benchmarks/RESULTS.md", "TLS between hosts")[-1]
    assert "1gbit" in tls["options"]
    public = first_table("benchmarks/public_ddp/unequal_batches.md", "Results")

    real_models = "benchmarks/finetuning/real_models.md"
    link = next(row for row in first_table(real_models, "Method") if row[""] == "link")
    equal, uneven, *whole = (
        number(row["its speed-up at equal loss"]) for row in first_table(real_models)
    )
    loras_link, *others_links = map(number, list(link.values())[1:])

    seconds = {row["seconds"]: row for row in first_table("docs/guides/methods.md", "The time to")}
    auto = seconds["`auto`"]
    real = [column for column in list(auto)[1:] if "†" not in auto[column]]

    def sooner_than(way: str, digits: int) -> str:
        return span((number(seconds[way][x]) / number(auto[x]) for x in real), digits)

    return [
        f"At 1 Gbit/s, encryption made a step {number(tls['with over without'])} times",
        f"{span((number(row['speed-up']) for row in public), 1)} times as fast as under torchrun",
        f"{len(public)} public programs",
        f"{loras_link:.0f} Mbit/s, and train few",
        f"equal, it is {equal:.1f} times",
        f"half the speed, it is {uneven:.1f} times",
        f"{span(others_links, 0)} Mbit/s, and train many",
        f"{span(whole, 1)} times as fast as one of them",
        f"{sooner_than('DDP', 0)} times as soon as DDP",
        f"{sooner_than('fastest host alone', 1)} times as soon as the fastest",
    ]


def claims_on_the_loss() -> list[str]:
    page = " ".join(section("benchmarks/choosing/auto.md").split())
    summary = r"(\d+ of \d+) settings end within .*? highest ends ([\d.]+) %.*? wait in (\d+)"
    two, four = re.findall(summary, page)
    return [
        f"{two[0]} simulated trainings ended within 2 % of DDP's loss, and the highest {two[1]} %",
        f"{four[0]} ended within 3 %, and the highest {four[1]} %",
        f"In {int(two[2]) + int(four[2])} of all these",
    ]


def test_every_figure_of_the_page_is_that_of_the_results():
    text = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", section("docs/expect.md"))
    for claim in [*claims_on_share(), *claims_on_the_speed_of_run(), *claims_on_the_loss()]:
        assert claim in text
        text = text.replace(claim, "", 1)
    assert re.findall(r"(?<![\w-])\d.{0,30}", text) == [], "these figures have no source"
