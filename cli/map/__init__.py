"""`zmesh map`: runs shell commands on all hosts of the mesh, with the flags of GNU parallel."""
