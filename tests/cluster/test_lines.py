from __future__ import annotations

from thinwire.cluster._lines import line_of

STRINGS = r'''# comment = 1
"quoted.key" = "a # [b] {c} = \" d"   # [x]
'literal' = 'c:\path'
dotted . "in ner".last = 1979-05-27 07:32:00
many = """
[not.a.table]
x = "y" \""" """""
after = 1
'''


def test_a_key_in_a_text_of_several_lines_is_not_taken_for_one():
    assert line_of(STRINGS, ("not",)) == 1
    assert line_of(STRINGS, ("after",)) == 8


def test_lines_are_those_of_the_keys():
    text = "\na = 1\n[[n]]\nb = [\n1,\n2]\n[[n]]\nb = {c = 1}\n"
    assert line_of(text, ("a",)) == 2
    assert line_of(text, ("n", 0)) == 3
    assert line_of(text, ("n", 0, "b")) == 4
    assert line_of(text, ("n", 0, "b", 1)) == 6
    assert line_of(text, ("n", 1)) == 7
    assert line_of(text, ("n", 1, "b", "c")) == 8


def test_a_path_that_is_not_written_has_the_line_around_it():
    text = "\n\n[t]\na = 1\n"
    assert line_of(text, ("t", "missing")) == 3
    assert line_of(text, ("elsewhere",)) == 1
