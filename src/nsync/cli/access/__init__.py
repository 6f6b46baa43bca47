"""Has the commands that decide what other instances and their users may do here."""
