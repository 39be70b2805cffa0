"""FedCV's reproduction runs what it can and names the rest."""

from dataclasses import replace

import pytest

from thinwire.errors import InputError
from thinwire.reproduce import fedcv

pytestmark = pytest.mark.slow


def test_without_data_the_digits_run_and_the_rest_is_named(monkeypatch):
    monkeypatch.setattr(fedcv, "_SEEDS", (0,))
    monkeypatch.setattr(fedcv, "_DIGITS", replace(fedcv._DIGITS, rounds=3, clients=4))
    monkeypatch.setattr(fedcv, "_TRICKS", {"learning": ({"lr": 1e-9}, -1)})
    monkeypatch.setattr(fedcv, "_MODELS", {"small": ("small", "classification")})
    result = fedcv.FedCVPaper().run()
    ours = {line.name.partition(" (")[0]: line.ours for line in result.lines}
    assert ours["central"] > ours["IID"] > ours["non-IID"]
    assert ours["learning, central"] > 50
    (head,) = result.sections()["upload a round, frozen backbone"]
    assert head.ours == 4 * (256 + 1) * 10 / 1e6
    assert "isic2017/ (segmentation), bccd/ (detection)" in result.notes[-1]


def test_a_folder_without_the_data_is_refused(tmp_path):
    with pytest.raises(InputError, match="none of these folders: cifar10/"):
        fedcv.FedCVPaper(data=tmp_path).run()
