"""Predicts which results a program will read next, so that a loop of `get` does not wait a round trip for each.

Source: the sequential read-ahead of file systems, whose window grows with what has been read.
"""

BYTES_MAX, RESULTS_MAX = 16 << 20, 256  # what may be fetched that the program has not asked for


class ReadAhead:
    """Follows the sequence numbers of the results that are read one at a time.

    Attributes:
        seqs: The tasks whose results are expected next.
    """

    def __init__(self) -> None:
        self.seqs = range(0)
        self._last = self._stride = self._streak = 0

    def read(self, seq: int, nbytes: int) -> range:
        """Record a read of a stored result, and return the tasks that have newly become expected."""
        stride, self._last = seq - self._last, seq
        stride = self._stride if seq in self.seqs else stride  # small results in between are not reported
        self._streak = self._streak + 1 if stride == self._stride > 0 else 0
        self._stride, before = stride, self.seqs
        if not self._streak:
            self.seqs = range(0)
            return self.seqs
        count = min(4 * self._streak, BYTES_MAX // max(1, nbytes), RESULTS_MAX)
        self.seqs = range(seq + stride, seq + stride * (count + 1), stride)
        return range(max(self.seqs.start, before[-1] + stride if before else 0), self.seqs.stop, stride)

    def wants(self, seq: int, nbytes: int) -> bool:
        """Return whether to fetch a result now."""
        return seq in self.seqs and nbytes * len(self.seqs) <= 2 * BYTES_MAX
