"""`kvnode.History`: records the calls of a user's program, and checks them.

Its stages are `recording`, `checking` and `reporting`, in that order. The two public classes lead through them:
`history` starts and ends a recording and has it checked, and `report` presents the result. `internal` is the
interface for `kvnode chaos`.
"""
