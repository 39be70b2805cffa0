"""Text that a trained language model wrote, for the terminal and the page."""

from __future__ import annotations

from rich.console import Console
from rich.padding import Padding
from rich.text import Text

from thinwire._base.printing import printable
from thinwire.report.reader import Record
from thinwire.report.table import plain
from thinwire.report.words import loss_words, time_words


def samples_of(record: Record) -> list[tuple[str, str, str]]:
    """Caption, prompt and continuation of each."""
    found = []
    for run in record.runs:
        for sample in run.samples:
            how = f" for {sample.steps:,} steps" if sample.steps else ""
            how += f" ({time_words(sample.time)} on the cluster)" if sample.time else ""
            how += f" to a test loss of {loss_words(sample.loss)}" if sample.loss else ""
            caption = f"Trained with {run.start.label}{how}, the model continues a prompt:"
            # A model of bytes can write a terminal's control codes.
            prompt, text = (printable(each, mark=" ") for each in (sample.prompt, sample.text))
            found.append((caption, prompt, text))
    return found


def print_samples(record: Record, console: Console) -> None:
    """Print each prompt, in bold, and its continuation."""
    for caption, prompt, text in samples_of(record):
        console.print(Text(f"\n{plain(caption, console)}"))
        written = Text.assemble((plain(prompt, console), "bold"), plain(text, console))
        console.print(Padding.indent(written, 2))
