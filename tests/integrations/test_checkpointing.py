"""Both kinds of activation checkpointing leave a Trainer's result as it is without them."""

import pytest
from framework_hosts import close_to, one_model, trainer_for

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("on_hosts")]


@pytest.mark.parametrize("method", ["ssgd", "localsgd"])
def test_recomputed_activations_give_the_same_weights(method):
    def trained(reentrant):
        # The old names, which every supported version of transformers takes.
        settings = {
            "gradient_checkpointing": reentrant is not None,
            "gradient_checkpointing_kwargs": {"use_reentrant": reentrant},
        }
        trainer = trainer_for(method, max_steps=5, ddp_find_unused_parameters=False, **settings)
        passes = []
        mlp = trainer.model.model.layers[0].mlp
        mlp.register_forward_pre_hook(lambda *_: passes.append(None))
        trainer.train()
        return len(passes), one_model(trainer.model)

    num_passes, weights = trained(None)
    for reentrant in (True, False):
        assert trained(reentrant) == (2 * num_passes, close_to(weights)), f"{reentrant=}"
