"""The worker side of `zmesh map`. Keep imports light here, because they delay the first output."""
