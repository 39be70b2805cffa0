"""An ordinary loop for one device: a small Transformer learns the manual that comes with Python."""

import argparse
from pydoc_data.topics import topics

import torch
from torch import nn

CONTEXT = 64
WIDTH = 64
BATCH = 128


class Transformer(nn.Module):
    """Gives the loss of predicting each next character."""

    def __init__(self) -> None:
        super().__init__()
        self.characters = nn.Embedding(128, WIDTH)
        self.positions = nn.Parameter(torch.randn(CONTEXT, WIDTH))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0, batch_first=True)
            for _ in range(3)
        )
        self.head = nn.Linear(WIDTH, 128)

    def forward(self, passages: torch.Tensor) -> torch.Tensor:
        x = self.characters(passages[:, :-1]) + self.positions
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT, x.device)
        for block in self.blocks:
            x = block(x, mask, is_causal=True)
        return nn.functional.cross_entropy(self.head(x).flatten(0, 1), passages[:, 1:].flatten())


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=200)
args = parser.parse_args()

device = "cuda" if torch.cuda.is_available() else "cpu"
text = torch.tensor(list("".join(topics.values()).encode("ascii", "ignore")))
passages = text.unfold(0, CONTEXT + 1, CONTEXT).to(device)

torch.manual_seed(0)
model = Transformer().to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
for step in range(1, args.steps + 1):
    loss = model(passages[torch.randint(len(passages), (BATCH,))])
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if step % 20 == 0 or step == args.steps:
        print(f"step {step}: loss {loss.item():.4f}")
torch.save(model.state_dict(), "model.pt")
