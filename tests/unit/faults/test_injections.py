"""The faults that the message of a failed program names."""

import re

from kvnode.faults.injections import Injection, last_faults


def test_the_last_three_errors_are_named_and_so_is_the_last_lost_reply():
    kinds = ["lost reply", "lost reply", "refusal", "refusal", "refusal", "refusal", "delay"]
    text = last_faults(Injection(line, kind, "incr", f"shop.py:{line}", "") for line, kind in enumerate(kinds, 1))
    assert re.findall(r"shop.py:(\d)", text) == ["6", "5", "4", "2"]
