"""Store size limits (*budgets*): how full a store is, and which writes and keys it accepts or evicts.

The rules are R130, R131 and R157-R160.
"""
