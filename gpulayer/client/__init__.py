"""The Python client. `import gpulayer` exports its public names."""
