"""Web archives: `format` reads and splits them, and `http_bodies` decodes their responses."""
