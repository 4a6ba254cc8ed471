"""The control loop of an experiment, and the actors that run its trials."""
