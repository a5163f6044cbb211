client = stela.connect("127.0.0.1:6527", zone="eu-west-1a")
print(client.table("temperatures", follower_reads=True).get("roof"))
