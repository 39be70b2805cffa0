"""A plain loop around torchvision's Mask R-CNN, with two images of unequal size in a batch."""

import argparse

import torch
from torchvision.models.detection import MaskRCNN
from torchvision.models.detection.backbone_utils import resnet_fpn_backbone


def example(size: int) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
    """Noise with a few bright rectangles, whose colour is their class."""
    image = torch.rand(3, size, int(torch.randint(size, 4 * size // 3, ()))) / 4
    count = int(torch.randint(1, 4, ()))
    corners = torch.randint(0, size // 2, (count, 2))
    boxes = torch.cat([corners, corners + torch.randint(size // 6, size // 2, (count, 2))], dim=1)
    labels = torch.randint(1, 3, (count,))
    masks = torch.zeros(count, *image.shape[1:], dtype=torch.uint8)
    for mask, label, (left, top, right, bottom) in zip(masks, labels, boxes, strict=True):
        mask[top:bottom, left:right] = 1
        image[label, top:bottom, left:right] = 1
    return image, {"boxes": boxes.float(), "labels": labels, "masks": masks}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--warm-up", action="store_true", help="as in torchvision's references")
    parser.add_argument("--size", type=int, default=96, help="the images' height")
    args = parser.parse_args()
    torch.manual_seed(0)
    backbone = resnet_fpn_backbone(
        backbone_name="resnet18", weights=None, norm_layer=torch.nn.BatchNorm2d, trainable_layers=5
    )
    model = MaskRCNN(
        backbone, 3, min_size=args.size, max_size=4 * args.size // 3, box_batch_size_per_image=16
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.002, momentum=0.9, weight_decay=1e-4)
    warm_up = torch.optim.lr_scheduler.LinearLR(
        optimizer, 0.001 if args.warm_up else 1.0, 1.0, 1000
    )
    for step in range(args.steps):
        images, targets = zip(example(args.size), example(args.size), strict=True)
        losses = model(list(images), list(targets))
        loss = torch.stack(list(losses.values())).sum()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        warm_up.step()
        print(f"step {step}: loss {loss.item():.4f}")


if __name__ == "__main__":
    main()
