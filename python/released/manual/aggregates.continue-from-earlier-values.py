meters.aggregate("house", start=midnight, every="1h", increase="kwh", lookback="1d")
temperatures.aggregate("roof", start=midnight, end=now, every="1h", last="celsius", fill="previous", lookback=True)
