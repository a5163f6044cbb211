for new in table.watch("roof"):
    print(new.row, new.token)
