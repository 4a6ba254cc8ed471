"""The commands `ray` and `serve` under `zmesh as-ray`. They translate to what zmesh has."""
