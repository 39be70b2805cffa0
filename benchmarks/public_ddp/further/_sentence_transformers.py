"""sentence-transformers' training_nli_v2.py, which trains with MultipleNegativesRankingLoss.

    pip install --target CLONES/site-sentence_transformers --no-deps sentence-transformers==6.3.0

The script has its settings in its code, so the shim changes them: batches of 32 in place of 128,
which makes its one epoch 156 steps long, a higher rate, and no float16 on the CPU. The shim also
stands in for the hub, from which each host would load the data. The model is a BERT of one layer
that learns to match sentences with their translations. None of the library's examples can resume.
"""

from __future__ import annotations

from pathlib import Path

from public_ddp._case import Case
from public_ddp._programs import Program

NUM_WORDS = 400
"""Of both languages together, as in the shim."""


def write_model(folder: Path, num_samples: int) -> None:
    import torch
    from transformers import BertConfig, BertModel, BertTokenizer

    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *(f"w{x}" for x in range(NUM_WORDS))]
    vocabulary = {token: number for number, token in enumerate(tokens)}
    BertTokenizer(vocab=vocabulary).save_pretrained(folder / "model")
    shape = {"hidden_size": 32, "intermediate_size": 32, "max_position_embeddings": 16}
    config = BertConfig(vocab_size=len(tokens), num_hidden_layers=1, num_attention_heads=2, **shape)
    torch.manual_seed(0)
    BertModel(config).save_pretrained(folder / "model")


CASE = Case(
    program=Program(
        title="sentence-transformers' `training_nli_v2.py`",
        repository="huggingface/sentence-transformers",
        commit="cad21198",
        folder="examples/sentence_transformer/training/nli",
        paths=("training_nli_v2.py",),
        command="training_nli_v2.py {data}/model",
        write_data=write_model,
        accumulation=3,  # a sample is three sentences, and the shim sleeps for each
    ),
    shipped="output/*/final/model.safetensors",
    resume=None,
)
