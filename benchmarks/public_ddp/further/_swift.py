"""ms-swift's `swift sft` with LoRA, which starts torchrun itself if NPROC_PER_NODE is set.

    pip install --no-deps --target CLONES/site-swift ms-swift==4.6.0 modelscope==1.40.3 \\
        addict==2.4.0 binpacking==2.0.1 dacite==1.9.3 einops==0.8.2 json-repair==0.64.11 \\
        simplejson==4.3.0 sortedcontainers==2.4.0 modelscope-hub

The model is that of TRL's SFTTrainer, with larger first weights. It learns to continue pieces of
Python's manual. The data set's name ends with a count of rows, as in the program's examples.
The shim stands in for `torch.jit.script`, which torch no longer has. The program asks for older
releases of transformers, peft and datasets than it gets here.
"""

from __future__ import annotations

import json
from pathlib import Path

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program
from public_ddp.further._sft import text_and_llama as _text_and_llama

_BATCH = 8
_ROWS = 2 * _BATCH * 50 + 40
_PROMPT = 4


def chats_and_llama(folder: Path, num_samples: int) -> None:
    import transformers

    _text_and_llama(folder, num_samples)
    # LoRA leaves the output layer alone, and the usual small weights would keep all scores flat.
    config = transformers.LlamaConfig.from_pretrained(folder / "llama", initializer_range=0.2)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "llama")
    lines = (folder / "text/train.jsonl").read_text("utf-8").splitlines()
    texts = [json.loads(line)["text"] for line in lines]
    chats = [{"query": text[:_PROMPT], "response": text[_PROMPT:]} for text in texts]
    (folder / "chats.jsonl").write_text("\n".join(map(json.dumps, chats)), "utf-8")


CASE = Case(
    program=Program(
        title="ms-swift's `swift sft`",
        repository="",
        commit="4.6.0",
        command="-m swift.cli.main sft --model {data}/llama --model_type llama --template dummy "
        f"--dataset {{data}}/chats.jsonl#{_ROWS} --output_dir out --check_model false "
        "--num_train_epochs {epochs} --per_device_train_batch_size {batch} --learning_rate 0.01 "
        "--gradient_accumulation_steps {accumulation} --dataloader_num_workers 0 --report_to none",
        write_data=chats_and_llama,
        batch=_BATCH,
    ),
    flags="--save_steps 50",
    shipped="out/*/checkpoint-*/adapter_model.safetensors",
    checkpoint="out/*/checkpoint-*",
    resume="--resume_from_checkpoint {checkpoint}",
    cpu="--use_cpu true --torch_dtype float32 --bf16 false --fp16 false --ddp_backend gloo",
    variables={"NPROC_PER_NODE": "2"},
    starts_ranks=True,
    metric=LOSS,
)
