table.put_all(rows, if_absent=True)
