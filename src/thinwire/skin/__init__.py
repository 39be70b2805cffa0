"""Skin-disease classification: a calibrated ensemble and a lesion detector, for research only."""
