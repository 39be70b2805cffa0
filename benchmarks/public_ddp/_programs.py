"""The twelve programs: where their files are, and the flags that make them small."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from public_ddp import _data

EPOCHS = 3
COMMITS = {
    "pytorch/examples": "77f55b9",
    "pytorch/vision": "838ad6cc",
    "facebookresearch/DiT": "ed81ce2",
    "huggingface/pytorch-image-models": "aa4b5850",
    "facebookresearch/mae": "efb2a80",
    "microsoft/Swin-Transformer": "f82860b",
    "facebookresearch/deit": "7e160fe",
    "huggingface/accelerate": "16cb6eb8",
    "Lightning-AI/pytorch-lightning": "7f0c3436cd",
}
NUMBER = r"(nan|\d+\.?\d*)"


@dataclass(frozen=True, kw_only=True)
class Program:
    """A public training program. The shim has a function of its name with all else that it needs.

    Args:
        title: Its name in the table.
        repository: Its owner and name on GitHub. It is empty for an installed package, whose
            version is then the `commit`.
        commit: The commit or tag of its files. The default is the repository's in `COMMITS`.
        folder: The repository's folder in which it runs.
        paths: What it needs of that folder. The default is everything.
        command: The script and its arguments. {data}, {epochs}, {batch} and {accumulation} are
            filled in, and so are {hosts}, {host_ranks} and {host_batch}, which differ by side.
        write_data: Fills a folder for so many training samples.
        batch: The samples of each rank in a forward pass, where batches are equal.
        accumulation: The forward passes of an optimizer step.
        metric: The name of its final metric.
        pattern: Finds that metric in the first host's output, where the last match counts. Without
            a pattern, the metric is the mean training loss of the last epoch.
    """

    title: str
    repository: str
    commit: str = ""
    folder: str = ""
    paths: tuple[str, ...] = ()
    command: str
    write_data: Callable[[Path, int], None] = _data.class_folders
    batch: int = 32
    accumulation: int = 1
    metric: str = "training loss"
    pattern: str = ""

    @property
    def revision(self) -> str:
        return self.commit or COMMITS[self.repository]

    def num_samples(self, epoch_steps: int) -> int:
        """An epoch's samples. They end with a short batch, for the programs that keep one."""
        return 2 * self.batch * self.accumulation * epoch_steps + 40


PROGRAMS = {
    "imagenet": Program(
        title="PyTorch's ImageNet example",
        repository="pytorch/examples",
        folder="imagenet",
        # The default of --dist-url is an address on the internet.
        command="main.py {data} --arch tiny --epochs {epochs} --batch-size {batch} --workers 1 "
        "--dist-url env://",
        metric="top-1, %",
        pattern=rf"\* +Acc@1 {NUMBER}",
    ),
    "mingpt": Program(
        title="PyTorch's minGPT-ddp",
        repository="pytorch/examples",
        folder="distributed/minGPT-ddp/mingpt",
        paths=("main.py", "model.py", "trainer.py", "char_dataset.py", "gpt2_train_cfg.yaml"),
        command="main.py data_config.path={data}/input.txt data_config.truncate=1.0 "
        f"data_config.block_size={_data.CONTEXT} optimizer_config.learning_rate=0.01 "
        "gpt_config.n_layer=1 gpt_config.n_head=2 gpt_config.n_embd=16 "
        "trainer_config.max_epochs={epochs} trainer_config.batch_size={batch} "
        "trainer_config.data_loader_workers=0 trainer_config.use_amp=False",
        write_data=_data.text,
    ),
    "multinode": Program(
        title="PyTorch's `multinode.py`",
        repository="pytorch/examples",
        folder="distributed/ddp-tutorial-series",
        command="multinode.py {epochs} 1 --batch_size {batch}",
        write_data=_data.nothing,
    ),
    "classification": Program(
        title="torchvision's classification",
        repository="pytorch/vision",
        folder="references/classification",
        command="train.py --data-path {data} --model tiny --epochs {epochs} --batch-size {batch} "
        "--workers 1 --lr-scheduler cosineannealinglr --model-ema "
        f"--train-crop-size {_data.SIDE} --val-resize-size {_data.SIDE} "
        f"--val-crop-size {_data.SIDE}",
        metric="top-1, %",
        pattern=rf"Test: +Acc@1 {NUMBER}",
    ),
    "segmentation": Program(
        title="torchvision's segmentation",
        repository="pytorch/vision",
        folder="references/segmentation",
        command="train.py --data-path {data} --dataset voc --model tiny_fcn --epochs {epochs} "
        "--batch-size {batch} --workers 1 --lr 0.2",
        write_data=_data.masks,
        metric="mean IoU, %",
        pattern=rf"mean IoU: {NUMBER}",
    ),
    "dit": Program(
        title="DiT",
        repository="facebookresearch/DiT",
        paths=("train.py", "models.py", "diffusion"),
        command="train.py --data-path {data}/train --model tiny --num-classes 10 --epochs {epochs} "
        "--global-batch-size 64 --num-workers 1 --log-every 10 --ckpt-every 50",
    ),
    "timm": Program(
        title="timm's `train.py`",
        repository="huggingface/pytorch-image-models",
        paths=("train.py", "timm"),
        command="train.py --data-dir {data} --model tiny --num-classes 10 --device cpu "
        f"--img-size {_data.SIDE} "
        "--epochs {epochs} --batch-size {batch} --grad-accum-steps {accumulation} --workers 1 "
        "--lr 0.2 --warmup-epochs 0 --mixup 0.2 --color-jitter 0",
        accumulation=2,
        metric="top-1, %",
        pattern=rf"Test: .*Acc@1: +\S+ \( *{NUMBER}\)",
    ),
    "mae": Program(
        title="MAE's `main_pretrain.py`",
        repository="facebookresearch/mae",
        paths=("main_pretrain.py", "engine_pretrain.py", "models_mae.py", "util"),
        command=f"main_pretrain.py --data_path {{data}} --model tiny --input_size {_data.SIDE} "
        "--epochs {epochs} --batch_size {batch} --num_workers 1 --lr 0.01 --warmup_epochs 1",
    ),
    "swin": Program(
        title="Swin Transformer",
        repository="microsoft/Swin-Transformer",
        command="main.py --cfg configs/swin/swin_tiny_patch4_window7_224.yaml --data-path {data} "
        "--batch-size {batch} --opts TRAIN.EPOCHS {epochs} "
        f"DATA.IMG_SIZE {_data.SIDE} DATA.NUM_WORKERS 1 MODEL.SWIN.PATCH_SIZE 8 "
        "MODEL.SWIN.EMBED_DIM 32 MODEL.SWIN.DEPTHS [1] MODEL.SWIN.NUM_HEADS [2] "
        "MODEL.SWIN.WINDOW_SIZE 2 TRAIN.WARMUP_EPOCHS 0 TRAIN.BASE_LR 0.08 "
        "AUG.AUTO_AUGMENT none AUG.COLOR_JITTER 0.0",
        metric="top-1, %",
        pattern=rf"\* Acc@1 {NUMBER}",
    ),
    "deit": Program(
        title="DeiT",
        repository="facebookresearch/deit",
        command=f"main.py --data-path {{data}} --model tiny --input-size {_data.SIDE} "
        "--epochs {epochs} --batch-size {batch} --num_workers 1 --lr 0.01 --unscale-lr "
        "--warmup-epochs 0 --aa '' --color-jitter 0 --output_dir out",
        metric="top-1, %",
        pattern=rf"\* Acc@1 {NUMBER}",
    ),
    "accelerate": Program(
        title="Accelerate's `cv_example.py`",
        repository="huggingface/accelerate",
        folder="examples",
        paths=("cv_example.py",),
        # Its code fixes three epochs, the batch, and four loader workers.
        command="cv_example.py --data_dir {data} --cpu",
        write_data=_data.named_files,
        batch=64,
        metric="top-1, %",
        pattern=rf"epoch \d+: {NUMBER}",
    ),
    "lightning": Program(
        title="Lightning's `imagenet.py`",
        repository="Lightning-AI/pytorch-lightning",
        folder="examples/pytorch/domain_templates",
        paths=("imagenet.py",),
        # It divides the batch and the workers among a host's ranks.
        command="imagenet.py fit --model.data_path {data} --model.arch tiny "
        "--model.batch_size {host_batch} --model.workers {host_ranks} --trainer.strategy ddp "
        "--trainer.max_epochs {epochs} --trainer.num_nodes {hosts} --trainer.devices {host_ranks}",
        metric="top-1",
        pattern=rf"val_acc1={NUMBER}",
    ),
}
