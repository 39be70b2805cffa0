"""torchtune's recipe for LoRA on several GPUs, which shards its model by FSDP2.

    pip install --no-deps --target CLONES/site-torchtune torchtune==0.6.1 torchdata==0.11.0 \\
        torchao==0.10.0 omegaconf==2.4.0 sentencepiece==0.2.3 tiktoken==0.14.0 kagglehub==1.0.4 \\
        kagglesdk

The command is `tune run`, which starts torchrun itself. The settings are the package's own for
Llama 2, with a model of one layer. That model has random weights, and reads Python's manual. Its
tokenizer lies in `checkpoint_dir`, and SentencePiece opens it natively.
"""

from __future__ import annotations

from pathlib import Path

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program
from public_ddp.further._minimind import lines_of_text

_TOKENS = 128
_WIDTH = 32
_SPACE = "\N{LOWER ONE EIGHTH BLOCK}"


def text_and_llama(folder: Path, num_samples: int) -> None:
    import transformers
    from transformers.utils import sentencepiece_model_pb2_new

    lines_of_text(folder, num_samples)
    shape = {"hidden_size": _WIDTH, "intermediate_size": 2 * _WIDTH, "num_attention_heads": 2}
    # LoRA leaves the output layer alone, and the usual small weights would keep all scores flat.
    config = transformers.LlamaConfig(
        vocab_size=_TOKENS, num_hidden_layers=1, initializer_range=0.2, **shape
    )
    transformers.set_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "llama")
    tokenizer = sentencepiece_model_pb2_new.ModelProto()
    tokenizer.trainer_spec.model_type = tokenizer.trainer_spec.CHAR
    kinds = tokenizer.SentencePiece
    for piece, kind in (("<unk>", kinds.UNKNOWN), ("<s>", kinds.CONTROL), ("</s>", kinds.CONTROL)):
        tokenizer.pieces.add(piece=piece, type=kind)
    for piece in (_SPACE, *map(chr, range(33, 127))):
        tokenizer.pieces.add(piece=piece)
    (folder / "llama/tokenizer.model").write_bytes(tokenizer.SerializeToString())


CASE = Case(
    program=Program(
        title="torchtune's `lora_finetune_distributed`",
        repository="",
        commit="0.6.1",
        command="-m torchtune._cli.tune run --nproc_per_node 2 lora_finetune_distributed "
        "--config llama2/7B_lora output_dir=out seed=0 dtype=fp32 optimizer.lr=0.01 "
        "epochs={epochs} batch_size={batch} gradient_accumulation_steps={accumulation} "
        "lr_scheduler.num_warmup_steps=10 "
        "model._component_=torchtune.models.llama2.lora_llama2 model.num_layers=1 "
        f"model.vocab_size={_TOKENS} model.embed_dim={_WIDTH} model.intermediate_dim={2 * _WIDTH} "
        "model.num_heads=2 model.num_kv_heads=2 model.max_seq_len=64 "
        "tokenizer.path={data}/llama/tokenizer.model checkpointer.checkpoint_dir={data}/llama "
        "checkpointer.checkpoint_files=[model.safetensors] "
        "dataset._component_=torchtune.datasets.text_completion_dataset dataset.source=json "
        "dataset.data_files={data}/train.jsonl",
        write_data=text_and_llama,
        batch=8,
    ),
    shipped="out/epoch_*/model-*.safetensors",
    checkpoint="out/epoch_*",
    resume="resume_from_checkpoint=True",
    starts_ranks=True,
    needs_cuda=True,
    metric=LOSS,
    is_sharded=True,
)
