"""What is measured twice counts once."""

import pytest

from thinwire.energy import measured, meter_here
from thinwire.energy.curve import Point, read_curve
from thinwire.errors import InputError


@pytest.mark.parametrize(
    ("second", "ahead", "joules"),
    [("package-0-die-1", 0, 60), ("package-0-die-1", 500, 120), ("package-1-die-0", 0, 120)],
)
def test_only_dies_that_mirror_one_counter_count_once(tmp_path, second, ahead, joules):
    def write(value):
        for zone, name in {
            "0": "package-0-die-0",
            "0:0": "dram",
            "1": second,
            "1:0": "dram",
        }.items():
            (folder := tmp_path / f"intel-rapl:{zone}").mkdir(exist_ok=True)
            (folder / "name").write_text(name)
            (folder / "energy_uj").write_text(f"{value + ahead * int(zone[0])}000000")

    write(1000)
    with measured(meter_here("", powercap=tmp_path)) as window:
        write(1030)
    assert window.energy.joules == joules
    assert any("counted once" in note for note in window.energy.notes) == (joules == 60)


def test_repeats_give_their_median_but_a_grid_is_refused(tmp_path):
    file = tmp_path / "a.csv"
    text = "mhz,watts_limit,seconds,joules\n9,200,1,10\n9,100,3,8\n9,200,2,90\n9,200,7,11\n"
    file.write_text(text)
    curve = read_curve(file)
    assert curve.top == Point(setting=200, time=2, energy=11)
    assert curve.notes == ("200 W: the median of 3 measurements, 10 to 90 J",)
    file.write_text(text + "8,200,1,1")
    with pytest.raises(InputError, match="both vary"):
        read_curve(file)
