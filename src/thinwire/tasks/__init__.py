"""What is learned: data, model, loss and evaluation."""

from thinwire.tasks.base import Split, Task
from thinwire.tasks.classification import AbstractClassification, evaluating
from thinwire.tasks.digits import Digits
from thinwire.tasks.images import Cifar10, Cifar10ResNet20, FashionMnist
from thinwire.tasks.table import load_task
from thinwire.tasks.text import Shakespeare, Text, TextBytes

__all__ = [
    "AbstractClassification",
    "Cifar10",
    "Cifar10ResNet20",
    "Digits",
    "FashionMnist",
    "Shakespeare",
    "Split",
    "Task",
    "Text",
    "TextBytes",
    "evaluating",
    "load_task",
]
