"""The gTop-k paper's test bed in figures: 32 machines, one P102-100 each, 1 Gbit/s Ethernet.

All are from the authors' own scripts and README (hclhkbu/gtopkssgd), where they are in full; the
paper's abstract has the two ranges. Times are seconds of one iteration of one worker.
"""

from __future__ import annotations

from dataclasses import dataclass

from thinwire.reproduce.bench import Network

DENSITY = 0.001
WORKERS = (4, 8, 16, 32)
METHODS = ("dense", "top-k", "gTop-k")

NETWORK = Network(latency=0.436e-3, rate=1 / 9e-9)
"""α = 0.436 ms and β = 9e-6 ms per byte, measured by the authors between two machines."""

OVER_DENSE, OVER_TOPK = (2.7, 12.0), (1.1, 1.7)
"""What the abstract says gTop-k gains at 32 workers."""


@dataclass(frozen=True, kw_only=True)
class Model:
    """What was published of one of the five models.

    Args:
        name: of the model.
        params: its parameters.
        batch: samples of a worker in one iteration.
        alone: samples per second of one machine without the others.
        throughput: samples per second of a worker at 4, 8, 16 and 32, by method.
        compute: seconds of forward, backward and loading data; None where it wasn't published.
        compress: seconds of selecting the k largest; None likewise.
        communicate: seconds of the rest of gTop-k's iteration at 32 workers; None likewise.
    """

    name: str
    params: int
    batch: int
    alone: float
    throughput: dict[str, tuple[float, float, float, float]]
    compute: float | None = None
    compress: float | None = None
    communicate: float | None = None

    @property
    def kept(self) -> int:
        """Entries that a worker sends."""
        return int(DENSITY * self.params)

    @property
    def compute_time(self) -> float:
        """Seconds of computing: as published, or else from one machine's throughput."""
        return self.batch / self.alone if self.compute is None else self.compute

    def seconds(self, method: str, workers: int) -> float:
        """Seconds of an iteration, from the throughput."""
        return self.batch / self.throughput[method][WORKERS.index(workers)]


MODELS = (
    Model(
        name="VGG-16", params=14_728_266, batch=128, alone=1317.333,
        compute=0.139536, compress=0.091353, communicate=0.811753,
        throughput={
            "dense": (104.200, 92.560, 39.480, 12.600),
            "top-k": (110.576, 109.900, 97.865, 63.002),
            "gTop-k": (131.060, 130.551, 126.434, 123.200),
        },
    ),
    Model(
        name="ResNet-20", params=269_722, batch=128, alone=920.632,
        compute=0.146005, compress=0.001618, communicate=0.024686,
        throughput={
            "dense": (821.700, 705.200, 520.400, 287.900),
            "top-k": (908.837, 752.985, 737.594, 696.029),
            "gTop-k": (916.260, 868.730, 808.500, 789.300),
        },
    ),
    Model(
        name="AlexNet", params=61_100_840, batch=64, alone=173.469,
        compute=0.257205, compress=0.383776, communicate=3.36298,
        throughput={
            "dense": (14.010, 12.118, 4.936, 1.234),
            "top-k": (14.238, 13.865, 13.352, 9.236),
            "gTop-k": (16.536, 16.446, 16.359, 15.777),
        },
    ),
    Model(
        name="ResNet-50", params=25_557_032, batch=256, alone=52.873,
        compute=4.882041, compress=0.15405, communicate=1.424253,
        throughput={
            "dense": (39.002, 36.989, 23.176, 10.721),
            "top-k": (37.729, 35.703, 34.495, 30.583),
            "gTop-k": (39.795, 39.713, 39.060, 39.119),
        },
    ),
    Model(
        name="LSTM-PTB", params=66_034_000, batch=100, alone=392.0,
        throughput={
            "dense": (12.657, 8.7, 4.1, 2.1),
            "top-k": (19.9, 18.6, 14.8, 5.4),
            "gTop-k": (17.8, 17.6, 15.1, 10.8),
        },
    ),
)  # fmt: skip
"""ResNet-50's batch is 16 accumulated ones with one exchange. LSTM-PTB's isn't beside its
throughput: the authors' other files have 20 and 100. With 20 the dense rows at 4 and 8 workers
would need more than 1 Gbit/s, so it is 100."""

ALPHA_BETA = (  # parameters, workers, milliseconds as printed: dense, top-k, gTop-k
    (25 * 2**20, 4, "1418.2", "6.53", "9.29"),
    (25 * 2**20, 8, "1657.6", "14.52", "13.94"),
    (25 * 2**20, 16, "1782.6", "30.06", "18.59"),
    (25 * 2**20, 32, "1855.5", "60.69", "23.23"),
    (25_557_032, 32, "1809.6", "59.22", "22.76"),
    (14_728_266, 32, "1054.3", "35.05", "14.96"),
    (269_722, 32, "45.8", "2.78", "4.55"),
    (61_100_840, 32, "4288.8", "138.6", "48.35"),
    (66_034_000, 32, "4632.9", "149.6", "51.90"),
)
"""The authors' cost model with their constants: what a collective takes on the wire alone."""
