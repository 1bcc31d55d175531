"""Lets msgspec encode subclasses of built-in types, such as `numpy.str_` and Django's `SafeString`."""


def to_builtin(value: object) -> object:
    """Convert `value` to the built-in type from which it derives. Raises TypeError if there is none."""
    if isinstance(value, str):
        return str.__str__(value)  # `str(value)` may return the subclass again
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, float):
        return float.__float__(value)
    if isinstance(value, bytes):
        return bytes.__bytes__(value)
    raise TypeError(f"cannot serialize type {type(value).__name__}")
