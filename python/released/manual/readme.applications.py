import stela
from datetime import datetime, timezone

client = stela.connect("127.0.0.1:6527")
columns = {"sensor": "string", "at": "timestamp", "celsius": "double"}
rooms = client.create_table("rooms", columns, [stela.Index("sensor", time="at")], exist_ok=True)
rooms.put({"sensor": "roof", "at": datetime.now(timezone.utc), "celsius": 21.5})
print(rooms.get("roof"))
