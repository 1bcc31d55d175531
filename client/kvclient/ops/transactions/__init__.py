"""Transactions: `transact` sends one, and `atomically` builds one from a function and retries it after a conflict."""
