"""The SQLite database, for a Python without `rocksdict`. It uses the standard library's `sqlite3`.

Start with `blocks`, whose format lets a node detect damage although SQLite has no checksums. `database` implements the
interface: it collects writes in `write_buffer`, stores them through `writer`, and reads through `reader`, unless
`key_filter` knows that a key is absent. `states` keeps the snapshots of backups, and `free_space` shrinks the file.
`rebuild` erases the traces of removed rows.
`files` opens connections and translates errors. `start_check` inspects a database before a start, and `offline` rescues
the intact rows of a damaged one.
"""

from typing import Final

DATABASE: Final = "rows.sqlite"
"""The name of the database's file."""
