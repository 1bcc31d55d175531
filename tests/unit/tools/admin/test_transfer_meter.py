"""The progress of a membership change, as its command shows it."""

from __future__ import annotations

from kvnode.tools.admin.transfer_meter import TransferMeter


def report(epoch: int, keys: int, filled: int, to_fill: int = 30) -> dict[str, int]:
    return {"epoch": epoch, "keys": keys, "received_bytes": 1024 * keys, "filled": filled, "to_fill": to_fill}


def test_keys_bytes_rate_and_time_left_are_shown() -> None:
    meter = TransferMeter(4, 100.0)
    meter.update({"n1": {"epoch": 4}, "n3": report(3, 77, 0, 0)}, 101.0)
    assert meter.describe() == "", "n1 runs release 0.4, and n3 still reports the previous change"
    meter.update({"n4": report(4, 9000, 10)}, 103.0)
    assert (meter.describe(), meter.is_advancing) == ("9,000 keys, 8.8 MiB, 3,000 keys/s, 6 s left", True)
    meter.update({"n4": report(5, 0, 0, 0)}, 109.0)
    assert (meter.describe(), meter.is_advancing) == ("9,000 keys, 8.8 MiB, 1,000 keys/s", False)
    assert meter.to_json() == {"keys": 9000, "bytes": 9_216_000, "seconds": 9.0}
