"""Membership: which nodes are in the mesh, learned by gossip. See docs/internals/membership.md."""
