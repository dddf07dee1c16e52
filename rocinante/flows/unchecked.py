"""The only memory accesses of the compiled modules that have no bounds check. The caller must check the whole range.

Without a check for each byte, the C compiler moves whole words. Ordinary Python cannot ask Cython to omit a check,
so the compiled modules use the same three loops from `unchecked.pxd`."""


def load(data: memoryview, start: int, size: int) -> int:
    """Returns a big-endian integer of at most 8 bytes."""
    number = 0
    for i in range(size):
        number = number << 8 | data[start + i]
    return number


def store(out: memoryview, start: int, size: int, number: int) -> None:
    """Writes the lowest `size` bytes of a number in big-endian order."""
    for i in range(size):
        out[start + i] = number >> 8 * (size - 1 - i) & 0xFF


def copy(out: memoryview, to: int, data: memoryview, start: int, size: int) -> None:
    for i in range(size):
        out[to + i] = data[start + i]
