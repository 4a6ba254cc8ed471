"""The side of the program's machine, which carries out the file operations of other hosts."""
