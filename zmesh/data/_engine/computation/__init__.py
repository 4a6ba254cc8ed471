"""The algorithms behind expressions and grouping. Plans name only the modules that call them."""
