from datetime import datetime, timezone

import stela

table = stela.connect("127.0.0.1:6527").table("temperatures")
print(table.scan("roof", start=datetime(2026, 1, 15, tzinfo=timezone.utc), limit=10))
