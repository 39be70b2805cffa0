"""What each number of the rules for reading, splitting and balancing images stands for.

A run stores its number, and resumes by its own rules. To change what a stored run would do, raise
`RULES` and add a property here. No other file compares these numbers.
"""

from __future__ import annotations

from dataclasses import dataclass

RULES = 7
"""The number that a new run gets."""


@dataclass(frozen=True)
class _Since:
    """A property that is true from the number `first` on."""

    first: int

    def __get__(self, rules: Rules, owner: type) -> bool:
        return rules is not None and rules.number >= self.first


class Rules:
    """The properties of one number. Version 0.3 has the number 1, and none of them.

    >>> Rules(3).reads_manifests, Rules(4).reads_manifests
    (False, True)
    """

    def __init__(self, number: int):
        self.number = number

    # Version 0.4
    stored_by_fed = _Since(2)
    reads_labelme_jsonl_and_heic = _Since(2)
    reads_further_keys_and_columns = _Since(2)
    reads_splits_of_label_files = _Since(2)
    notices_unread_labels = _Since(2)
    tidies_names = _Since(2)
    shares_levels = _Since(2)

    # Version 0.5
    stored_by_skin_and_ledgers = _Since(3)
    reads_findings = _Since(3)
    reads_further_box_tables = _Since(3)
    reads_splits_in_names_and_lists = _Since(3)
    reads_nested_folders = _Since(3)
    reads_chosen_client = _Since(3)
    matches_uploaded_names = _Since(3)
    judges_columns_by_cells = _Since(3)
    judges_masks_by_content = _Since(3)
    refuses_lost_labels = _Since(3)
    joins_patients_across_sites = _Since(3)
    balances_by_default = _Since(3)

    # Version 0.6
    reads_manifests = _Since(4)
    doubts_tables = _Since(4)
    groups_copies = _Since(4)
    digests_whole_files = _Since(4)
    limits_balancing = _Since(4)
    shrinks_class_means = _Since(4)

    # Version 0.7
    guards_edited_manifests = _Since(5)
    doubts_folders = _Since(5)
    joins_all_ids = _Since(5)
    limits_each_class = _Since(5)

    # Version 0.8
    knows_placeholders = _Since(6)
    tells_lesions_from_patients = _Since(6)
    guards_renamed_labels = _Since(6)
    trains_on_huge_groups = _Since(6)
    balances_by_degrees = _Since(6)

    # Version 0.9
    matches_decimal_names = _Since(7)
