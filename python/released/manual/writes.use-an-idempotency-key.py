import time
from datetime import datetime, timezone

import stela

client = stela.connect("127.0.0.1:6527")
columns = {"sensor": "string", "at": "timestamp", "celsius": "double"}
table = client.create_table("temperatures", columns, [stela.Index("sensor", time="at")], exist_ok=True)
rows = [
    {"sensor": "cellar", "at": datetime(2026, 1, 15, 8, tzinfo=timezone.utc), "celsius": 11.0},
    {"sensor": "cellar", "at": datetime(2026, 1, 15, 9, tzinfo=timezone.utc), "celsius": 11.5},
]
for attempt in range(5):
    try:
        table.put_all(rows, once="cellar-2026-01-15")
        break
    except stela.RowError:
        raise  # An invalid row fails every time.
    except (stela.NotStoredError, stela.UnknownOutcomeError):
        if attempt == 4:
            raise
        time.sleep(2**attempt)
print(table.count("cellar"))
