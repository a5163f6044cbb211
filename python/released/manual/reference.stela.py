import stela
client = stela.connect("127.0.0.1:6527")
notes = client.create_table("notes", {"author": "string", "text": "string"}, ["author"])
notes.put({"author": "ada", "text": "hello"})
notes.get("ada")
