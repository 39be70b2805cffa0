"""A user's DDP script for gpu_steps.py: train.py MODEL STEPS trains on random samples.

Without a GPU, the models are tiny.
"""

import json
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, DistributedSampler

name, steps = sys.argv[1], int(sys.argv[2])
has_gpu = torch.cuda.is_available()
device = torch.device("cuda:0" if has_gpu else "cpu")
dist.init_process_group("nccl" if has_gpu else "gloo")
torch.manual_seed(0)

with device:
    if name == "resnet50":
        import torchvision

        net = torchvision.models.resnet50().to(memory_format=torch.channels_last)
        batch, side = (64, 224) if has_gpu else (2, 32)
        inputs = torch.randn(256, 3, side, side).contiguous(memory_format=torch.channels_last)
        targets = torch.randint(1000, (256,))
    else:
        import peft
        import transformers

        batch, length = (4, 1024 if name == "gpt2" else 512) if has_gpu else (2, 16)
        tiny = {} if has_gpu else {"vocab_size": 1000, "num_hidden_layers": 1, "hidden_size": 96}
        if name == "gpt2":
            net = transformers.GPT2LMHeadModel(transformers.GPT2Config(use_cache=False, **tiny))
        else:
            sizes = {"hidden_size": 2048, "num_hidden_layers": 22, "intermediate_size": 5632}
            config = transformers.LlamaConfig(
                num_attention_heads=16, use_cache=False, **sizes | tiny
            )
            net = transformers.LlamaForCausalLM(config).bfloat16()
            net = peft.get_peft_model(net, peft.LoraConfig(r=16, target_modules="all-linear"))
        inputs, targets = torch.randint(net.config.vocab_size, (2, 256, length))

model = nn.parallel.DistributedDataParallel(net)
trained = [param for param in net.parameters() if param.requires_grad]
# At so low a rate the ranks hardly drift apart, so no step waits for its round.
optimizer = torch.optim.AdamW(trained, 1e-6, fused=True)
samples = range(batch * steps * dist.get_world_size())
clocks = []
for step, index in enumerate(DataLoader(samples, batch, sampler=DistributedSampler(samples)), 1):
    index = index.to(device) % len(inputs)
    with torch.autocast(device.type, torch.bfloat16, enabled=has_gpu):
        scores = model(inputs[index])
        scores = scores if name == "resnet50" else scores.logits
        F.cross_entropy(scores.flatten(0, -2), targets[index].flatten()).backward()
    nn.utils.clip_grad_norm_(trained, 1.0)
    optimizer.step()
    optimizer.zero_grad()
    if step in (steps // 2, steps):
        if has_gpu:
            torch.cuda.synchronize()
        clocks.append((time.perf_counter(), time.thread_time(), time.process_time()))
seconds = [(last - first) / (steps - steps // 2) for first, last in zip(*clocks, strict=True)]
with open(f"times{dist.get_rank()}.json", "w", encoding="utf-8") as file:
    json.dump(seconds, file)
dist.destroy_process_group()
