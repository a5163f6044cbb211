current = table.get("boiler")
row = {"sensor": "boiler", "at": datetime.now(timezone.utc), "celsius": 60.0}
if not table.put_if_newest(current, row):
    print("Another writer came first: read again and retry.")
