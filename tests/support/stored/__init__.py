"""Earlier releases, samples of what they have stored, and the list of stored fields."""
