from datetime import datetime, timezone

import stela

client = stela.connect("127.0.0.1:6527")
columns = {"sensor": "string", "at": "timestamp", "celsius": "double"}
table = client.create_table("temperatures", columns, [stela.Index("sensor", time="at")], exist_ok=True)
at = datetime(2026, 1, 15, 8, tzinfo=timezone.utc)
table.put({"sensor": "roof", "at": at, "celsius": 21.5}, if_absent=True)
print(table.get("roof")["celsius"], table.count("roof"))
