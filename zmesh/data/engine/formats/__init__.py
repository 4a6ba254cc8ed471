"""Files of datasets: where they are, and how they are read and written."""
