"""The last stage of a history: the parts from which `kvnode.HistoryReport` builds its text and its page.

The `page` has `charts` of `client_stats`, and `injection_report` lists the faults that the program's lines have met.
"""
