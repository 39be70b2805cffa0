"""What a site would send, for its staff to read before any server is contacted."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from thinwire.federated.flower.site import declared
from thinwire.federated.privacy.budget import Budget
from thinwire.federated.privacy.classes import FEW, rare_classes, small_classes
from thinwire.federated.privacy.gate import Steps, listing
from thinwire.federated.privacy.inventory import inventory_of
from thinwire.federated.privacy.ledger import Ledger
from thinwire.federated.privacy.patients import whom_the_budget_protects
from thinwire.federated.privacy.terms import Limits, Terms
from thinwire.vision._diagnoses import with_classes_of_boxes
from thinwire.vision.images import ImageSet


def preview(
    images: ImageSet,
    name: str,
    limits: Limits,
    ledger: Ledger,
    skin: Callable[[Terms, list[str]], Steps],
) -> Iterator[str]:
    """Lines on a run with the least protection that `limits` admit. Nothing is written.

    `skin` declares the fields of that app.
    """
    epsilon = limits.epsilon
    budget = None if epsilon is None else Budget(epsilon=epsilon, delta=limits.delta, releases=1)
    terms = Terms(secure=limits.needs_secure_sums, budget=budget)
    classes = list(dict.fromkeys(c for task in images.tasks for c in images.classes_of(task)))
    apps = {"vision": declared(terms, classes)}
    if diagnoses := with_classes_of_boxes(images).classes:
        apps["skin"] = skin(terms, list(diagnoses))
    for app, steps in apps.items():
        yield f"To a server with --app {app}, this site would send the following, and nothing else:"
        yield from listing(name, terms, steps)
    yield (
        "That is for the least protection that this command accepts. The site prints the list for "
        "the server's run before it sends anything, and --confirm makes it wait there."
    )
    ledger.use(name, inventory_of(images.records, name), claim=False)
    if terms.budget:
        yield whom_the_budget_protects(images)
        if rare := rare_classes(images):
            yield (
                f"Classes of under {FEW} patients: {', '.join(rare)}. This site doesn't name "
                "them, and refuses a run unless another site or the server's --classes does."
            )
        spent = ledger.spent(limits.delta)
        yield f"Earlier runs on these images have spent ε = {spent:.3g} of {limits.epsilon:g}."
        yield from ledger.notes_on_unclaimed()
    else:
        yield "Without --epsilon there is no noise, so what is sent can reveal single images."
        yield from small_classes(images, FEW)
    for peers in ledger.earlier_peers():
        how = f"by secure aggregation with {', '.join(peers)}" if peers else "in the clear"
        yield f"Values of these images have been sent before, {how}."
    yield "This was a dry run: no server was contacted, and nothing was sent."
