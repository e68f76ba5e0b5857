"""`bench/measure figures`: measures the documented figures, and writes their tables."""
