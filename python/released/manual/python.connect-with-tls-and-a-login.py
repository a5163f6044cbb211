password = open("root.password").read().strip()
admin = stela.connect("10.0.0.1:6527", tls_ca="ca.pem", user="root", password=password)
admin.create_db("db1")
admin.create_table("temperatures", columns, [stela.Index("sensor", time="at")], db="db1")

shop = stela.connect("10.0.0.1:6527", tls_ca="ca.pem", token=open("shop.token").read())
shop.table("temperatures", db="db1").put({"sensor": "roof", "at": at, "celsius": 21.5}, if_absent=True)
