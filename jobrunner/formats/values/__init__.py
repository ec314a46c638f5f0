"""Conversions between Python values and Arrow columns."""
