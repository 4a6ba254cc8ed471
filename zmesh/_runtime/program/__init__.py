"""What workers inherit from their driver: directory, environment variables, modules."""
