"""What `kvnode chaos` shows on a terminal while the program runs."""

from kvnode.faults.fault_log import FaultLog
from kvnode.faults.injections import Injection
from kvnode.tools.chaos.ticker import Ticker


def test_each_fault_and_each_healing_is_printed_once():
    log, lines = FaultLog(clock_s=iter([1, 3]).__next__), []
    ticker = Ticker(log, 0, lines.append)
    log.begin("down", "n1", "n1 down")
    ticker.poll()
    log.injection_sources.append(lambda: [Injection(2 * 10**9, "lost reply", "incr", "shop.py:26", "OutcomeUnknown")])
    log.end_all()
    ticker.poll()
    ticker.poll()
    assert lines == [
        "at 1.0 s, n1 down",
        "at 2.0 s, the reply to `incr` at shop.py:26 was lost",
        "at 3.0 s, the nodes are healed",
    ]
