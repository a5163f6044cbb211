features = client.features(definition, db="shop")
features.get({"card": "4711", "shop": "kiosk", "at": now, "amount": 25.0})
features.get_all(payments)
