"""Store budgets: how full a store is, which writes it admits, and which keys it evicts (R130, R131, R157-R160)."""
