"""A fine-tune of a Llama with random weights, under DDP or FSDP2. It has no line of thinwire."""

import argparse
import time

import torch
import torch.distributed as dist
import transformers
from torch.distributed.fsdp import fully_shard

parser = argparse.ArgumentParser()
parser.add_argument("wrapper", choices=["ddp", "fsdp"])
parser.add_argument("steps", type=int)
parser.add_argument("width", type=int)
args = parser.parse_args()

dist.init_process_group("gloo")
torch.manual_seed(0)
shape = {"hidden_size": args.width, "intermediate_size": 3 * args.width, "num_attention_heads": 4}
net = transformers.LlamaForCausalLM(
    transformers.LlamaConfig(vocab_size=256, num_hidden_layers=4, use_cache=False, **shape)
)
if args.wrapper == "fsdp":
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    for part in (*net.model.layers, net):
        fully_shard(part, mesh=mesh)
    model = net
else:
    model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(model.parameters(), 5e-4)
with open(argparse.__file__, "rb") as file:
    rows = torch.tensor(list(file.read())).unfold(0, 128, 16)
generator = torch.Generator().manual_seed(dist.get_rank())

began = time.monotonic()
losses = []
for _ in range(args.steps):
    batch = rows[torch.randint(len(rows), (8,), generator=generator)]
    loss = model(input_ids=batch, labels=batch).loss
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
    losses.append(loss.item())
weights = net.state_dict()
if args.wrapper == "fsdp":
    weights = {name: value.full_tensor() for name, value in weights.items()}
if dist.get_rank() == 0:
    torch.save(weights, "model.pt")
    print(f"seconds: {time.monotonic() - began}, loss: {sum(losses[-10:]) / 10}")
dist.destroy_process_group()
