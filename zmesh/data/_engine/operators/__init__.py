"""What the nodes of a plan do: steps on each block, exchanges between blocks, and their options.

Exchanges follow these rules:

- Blocks get the columns and types of the whole input before they are partitioned, and join keys get the type common to
  both sides. Otherwise equal keys could have different hashes.
- Range boundaries are sorted together with the rows, so that no second comparison can disagree with the sort. They
  include a row's position, so they can fall among equal keys.
- A join counts the matches of each row unless its result is certain to be small, and produces that result in parts. A
  partition that one key has made too large is also joined part by part.
- Samples are drawn from blocks instead of in the read task. Only then is each row's index known, so that a seed selects
  the same rows wherever the pieces end.
"""
