"""The masks of Bonawitz et al. (2017), "Practical Secure Aggregation for Privacy-Preserving ML".

Site i uploads  x_i + PRG(b_i) + Σ_{j>i} PRG(s_ij) − Σ_{j<i} PRG(s_ij)  modulo 2³² or 2⁶⁴. The
pairwise masks cancel in the sum. The self-mask's seed b_i is revealed only after all uploads have
arrived, so an upload that comes late completes no sum.

Keys are X25519, seeds come from HKDF-SHA256, and PRG is ChaCha20. Two things differ from the paper.
Pairwise seeds are never revealed: a sum that lacks an upload is repeated instead. And b_i is the
XOR of one share for each other site, not a Shamir secret, so all others together can stand in for
one site that dies after its upload.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import numpy as np

from thinwire.extras import needs
from thinwire.federated.privacy.refusals import Kind, RefusalError


class FixedPoint(NamedTuple):
    """Numbers as multiples of `step`, in integers of 32 or 64 bits that wrap around."""

    bits: int
    step: float

    @property
    def dtype(self) -> np.dtype:
        """Of the integers."""
        return np.dtype(f"<u{self.bits // 8}")

    def encode(self, values: np.ndarray, num_sites: int) -> np.ndarray:
        """One site's integers. Raises `RefusalError` if the sum of all sites' could wrap around."""
        steps = np.rint(np.asarray(values, np.float64) / self.step)
        most = (2.0 ** (self.bits - 1) - 1024) // num_sites
        if not (largest := np.abs(steps).max(initial=0)) <= most:
            raise RefusalError(
                Kind.RANGE,
                f"the value {largest * self.step:g} is outside the range of secure aggregation for "
                f"{num_sites} sites, ±{most * self.step:g}; nothing was sent",
            )
        return np.asarray(steps, f"<i{self.bits // 8}").view(self.dtype)

    def decode(self, total: np.ndarray) -> np.ndarray:
        """The numbers of an unmasked sum, as float64."""
        return np.asarray(total.view(f"<i{self.bits // 8}") * float(self.step))


def derive(secret: bytes, *purpose: str) -> bytes:
    """A key of 32 bytes that is independent of those for any other purpose."""
    with needs("cryptography", "--secure or --epsilon"):
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF
    return HKDF(SHA256(), 32, None, json.dumps(["thinwire", *purpose]).encode()).derive(secret)


def stream(seed: bytes, name: str, size: int) -> bytes:
    """Pseudo-random bytes for the array called `name`."""
    key = derive(seed, "stream", name)
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms

    # Each key makes one stream, so the nonce can be constant.
    return Cipher(algorithms.ChaCha20(key, bytes(16)), None).encryptor().update(bytes(size))


def mask_like(integers: np.ndarray, seed: bytes, name: str) -> np.ndarray:
    """Uniform integers of the same shape and type."""
    mask = np.frombuffer(stream(seed, name, integers.nbytes), integers.dtype)
    return mask.reshape(integers.shape)


def joined(shares: Iterable[bytes]) -> bytes:
    """The seed of a self-mask, from the shares of all other sites."""
    return functools.reduce(lambda a, b: bytes(x ^ y for x, y in zip(a, b, strict=True)), shares)


def fingerprint(keys: Mapping[str, bytes]) -> str:
    """120 bits that are equal at all sites, unless the server has replaced or added a key."""
    listed = json.dumps(sorted((name, key.hex()) for name, key in keys.items()))
    text = base64.b32encode(hashlib.sha256(listed.encode()).digest()).decode()
    return "-".join(text[i : i + 4] for i in range(0, 24, 4))


class Masker:
    """A site's key for secure sums. It is never stored, so a restart can't repeat a mask."""

    def __init__(self) -> None:
        with needs("cryptography", "--secure"):
            from cryptography.hazmat.primitives.asymmetric import x25519
        self._private, self._parse = x25519.X25519PrivateKey.generate(), x25519.X25519PublicKey
        self.public: bytes = self._private.public_key().public_bytes_raw()
        self._used: set[str] = set()

    def mask(
        self, arrays: Mapping[str, np.ndarray], own: str, keys: Mapping[str, bytes], label: str
    ) -> dict[str, bytes]:
        """Add the masks to `arrays` in place.

        Args:
            arrays: integers of a `FixedPoint`, by name.
            own: this site's name.
            keys: the public keys of all sites of the sum, by name.
            label: names this attempt at the sum; it is accepted once.

        Returns:
            What is revealed after all uploads: this site's seed, and its share of each other's.
        """
        if keys.get(own) != self.public or label in self._used:
            raise RefusalError(Kind.RESTARTED)
        self._used.add(label)
        # Sites that were shown different keys derive different masks, and their sum stays hidden.
        context, revealed, own_shares = (label, fingerprint(keys)), {}, []
        for other, key in keys.items():
            if other == own:
                continue
            secret = self._private.exchange(self._parse.from_public_bytes(key))
            pair = derive(secret, "pair", *context)
            for name, x in arrays.items():
                (np.add if own < other else np.subtract)(x, mask_like(x, pair, name), out=x)
            own_shares.append(derive(secret, "self", own, *context))
            revealed[other] = derive(secret, "self", other, *context)
        revealed[own] = seed = joined(own_shares)
        for name, x in arrays.items():
            x += mask_like(x, seed, name)
        return revealed
