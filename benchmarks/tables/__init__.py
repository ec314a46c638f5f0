"""Datasets: queries, and loads into tables and databases."""
