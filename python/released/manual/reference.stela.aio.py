client = await stela.aio.connect("127.0.0.1:6527")
readings = await client.table("readings")
await readings.get("roof")
