"""Commands that show what a mesh is doing and why. They format the results of `zmesh.watch`."""
