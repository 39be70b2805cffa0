"""Fine-tune a pretrained language model on a text file with LoRA; one line is thinwire's.

    python examples/finetune_lora.py book.txt
    torchrun --nnodes 2 --node-rank 0 --master-addr HOST0 examples/finetune_lora.py book.txt
    torchrun --nnodes 2 --node-rank 1 --master-addr HOST0 examples/finetune_lora.py book.txt

With --split each machine holds only some of the model's layers, for a model that fits on none.

It ends with an adapter in --output_dir and a sample. The same command resumes a run that was
stopped. It takes all flags of TrainingArguments. The defaults suit a CPU; on a GPU raise --length
and --per_device_train_batch_size. It needs `pip install '.[frameworks]'`.
"""

import argparse
import codecs
import sys
from pathlib import Path

import torch

try:
    from peft import LoraConfig, get_peft_model
    from transformers import (
        AutoModelForCausalLM,
        AutoTokenizer,
        HfArgumentParser,
        Trainer,
        TrainingArguments,
        set_seed,
    )
except ModuleNotFoundError as error:
    sys.exit(f"{error}. Install: pip install transformers accelerate peft")

import thinwire as tw
from thinwire.integrations.transformers import ThinwireCallback, last_checkpoint


def parse(argv: list[str] | None = None) -> tuple[TrainingArguments, argparse.Namespace]:
    parser = HfArgumentParser(TrainingArguments, usage="%(prog)s TEXT [flags]", description=__doc__)
    parser.add_argument("text", type=Path, help="a text file; its last tenth is held out")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or a folder")
    parser.add_argument("--length", type=int, default=64, help="tokens of a sample")
    parser.add_argument("--held_out", type=int, default=32, help="samples to evaluate on")
    parser.add_argument("--full", action="store_true", help="train all weights, without LoRA")
    parser.add_argument("--split", action="store_true", help="spread the layers over the ranks")
    parser.add_argument("--dtype", default="auto", help="of the weights, such as float32")
    parser.set_defaults(
        output_dir="adapter",
        max_steps=120,
        learning_rate=1e-3,
        lr_scheduler_type="constant",
        per_device_train_batch_size=1,
        logging_steps=20,
        eval_strategy="steps",
        eval_steps=40,
        save_steps=40,
        save_total_limit=2,
        save_on_each_node=True,  # the hosts share no folder
        ddp_find_unused_parameters=False,
        use_cpu=not torch.accelerator.is_available(),
    )
    flags = sys.argv if argv is None else argv
    if "--full" in flags:
        parser.set_defaults(output_dir="model", learning_rate=5e-5)
    if "--split" in flags:  # accumulated batches keep all machines busy
        parser.set_defaults(gradient_accumulation_steps=8, max_steps=30, logging_steps=5)
        parser.set_defaults(eval_steps=10, save_steps=10)
        parser.set_defaults(dtype="auto" if torch.accelerator.is_available() else "float32")
    return parser.parse_args_into_dataclasses(argv)


def read(path: Path) -> str:
    try:
        wide = path.read_bytes().startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        return path.read_text("utf-16" if wide else "utf-8-sig")
    except (OSError, UnicodeError) as error:
        sys.exit(f"{path}: a text file in UTF-8 is needed ({error})")


def build(args: TrainingArguments, own: argparse.Namespace) -> Trainer:
    text, tokenizer = read(own.text), AutoTokenizer.from_pretrained(own.model)
    tokens = torch.tensor(tokenizer(text, verbose=False)["input_ids"])
    if len(tokens) < 10 * own.length:
        sys.exit(f"{own.text} has {len(tokens)} tokens; at least {10 * own.length} are needed")
    rows = [{"input_ids": row, "labels": row} for row in tokens.unfold(0, own.length, own.length)]
    tenth = len(rows) // 10

    set_seed(args.seed)  # equal adapters on all hosts: nothing is sent before the first round
    if own.split:
        batch = args.per_device_train_batch_size * own.length
        model = tw.split_pretrained(own.model, dtype=own.dtype, tokens=batch, full=own.full)
    else:
        model = AutoModelForCausalLM.from_pretrained(own.model, dtype=own.dtype)
    lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
    return Trainer(
        model if own.full else get_peft_model(model, lora),
        args,
        train_dataset=rows[:-tenth],
        eval_dataset=rows[-tenth :: max(1, tenth // own.held_out)][: own.held_out],
        callbacks=[] if own.split else [ThinwireCallback(method="localsgd", every=20)],  # thinwire
    )


def main() -> None:
    args, own = parse()
    trainer = build(args, own)
    if own.split:  # only rank 0 has checkpoints, and its word counts
        saved = any(Path(args.output_dir).glob("checkpoint-*/trainer_state.json"))
        trainer.train(args.resume_from_checkpoint or saved)
    else:
        trainer.train(args.resume_from_checkpoint or last_checkpoint(args.output_dir))
    trainer.save_model()
    if trainer.is_world_process_zero():
        prompt = trainer.eval_dataset[0]["input_ids"][None, :12].to(args.device)
        sample = trainer.model.eval().generate(
            prompt, attention_mask=torch.ones_like(prompt), max_new_tokens=40, do_sample=True
        )
        print(AutoTokenizer.from_pretrained(own.model).decode(sample[0]))
        loader = "transformers.AutoModel" if own.full else "peft.AutoPeftModel"
        print(f"\nLoad it with {loader}ForCausalLM.from_pretrained({args.output_dir!r})")


if __name__ == "__main__":
    main()
