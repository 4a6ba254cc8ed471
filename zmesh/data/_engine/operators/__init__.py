"""What the nodes of a plan do: steps on each block, exchanges between blocks, and their options."""
