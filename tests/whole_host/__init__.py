"""Tests on a whole emulated host, with real reboots and power cuts."""
