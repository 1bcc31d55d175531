"""Experiments on a real cluster: `experiments` are the lessons, `frame` is what they work with, `arrows` says what was
sent, and `drawing` shows it."""
