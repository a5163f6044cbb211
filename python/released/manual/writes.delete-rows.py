table.delete("boiler", end=datetime(2026, 1, 1, tzinfo=timezone.utc))
table.delete("boiler")
