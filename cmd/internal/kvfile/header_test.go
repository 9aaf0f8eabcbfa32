package kvfile

import (
	"fmt"
	"strings"
	"testing"
)

func readWith(t *testing.T, file string, r Options) (string, error) {
	t.Helper()
	if err := r.Validate(); err != nil {
		t.Fatal(err)
	}
	rows, _, err := readBack([]byte(file), true, r)
	return show(rows), err
}

func TestNoRowOfAHeaderIsImported(t *testing.T) {
	t.Parallel()
	const numbers, emails, words = "b,1.5\na,2\nc,3\n", "bo,b@x.org\nal,a@x.org\n", "bo,Rome\nal,Oslo\n"
	for _, c := range []struct{ header, records string }{
		{"key,value\nSchlüssel,Wert\n", numbers},
		{"sku,price\nArtikel,Preis\n", numbers + "d,n/a\n"},
		{"sku,price\n(text),(EUR)\n", numbers},
		{"sku,area\nname,m2\n", numbers},
		{"sku,price\n,EUR\n", numbers},
		{"sku,price\nArtikel,Preis\ntext,€\n", numbers},
		{"name,email\nNom,Courriel\n", emails},
		{"name,city\nNom,Ville\n", "user/2,Rome\nuser/1,Oslo\n"},
		{"Details,Place\nuser_id,city\n", words},
		{"Person,Home\nkey,value\n", words},
		{"name,city\n----,----\n", words},
		{"name,city\ntext,text\n", words},
		{"Kunde,Summe\nuser_nr,EUR/kg\n", "user_2,1\nuser_1,2\n"},
		{"name,city\nvarchar(20),text\n", words},
	} {
		for _, separator := range []string{",", ";", "\t"} {
			file := strings.ReplaceAll(c.header+c.records, ",", separator)
			n := strings.Count(c.header, "\n")
			for _, header := range []*bool{nil, new(true)} {
				got, err := readWith(t, file, Options{Header: header})
				if !strings.Contains(fmt.Sprint(err), fmt.Sprint("--header-rows ", n)) {
					t.Errorf("%q is read as %s: %v", file, got, err)
				}
			}
			want, _ := readWith(t, c.records, Options{Header: new(false)})
			for _, file := range []string{file, file + strings.ReplaceAll(c.header, ",", separator)} {
				if got, err := readWith(t, file, Options{HeaderRows: n}); err != nil || got != want {
					t.Errorf("%q with %d header rows is %s: %v", file, n, got, err)
				}
			}
		}
	}
	if got, err := readWith(t, "name,address\nname,city\n"+words, Options{Header: new(true)}); err == nil {
		t.Errorf("a header with a repeated cell is read as %s", got)
	}
}

func TestNoRecordIsTakenForAHeader(t *testing.T) {
	t.Parallel()
	prose := strings.Repeat("word ", 20)
	for _, c := range []struct {
		header, records string
		options         Options
	}{
		{"key,value\n", "b,1\na,2\nc,3\n", Options{Header: new(true)}},
		{"key,value\n", "b,n/a\na,2\nc,3\n", Options{Header: new(true)}},
		{"key,value\n", "b,#DIV/0!\na,2\nc,3\n", Options{Header: new(true)}},
		{"key,value\n", "b,about 1.5\na,2\nc,3\n", Options{Header: new(true)}},
		{"key,value\n", "name,shop\nmode,fast\n", Options{Header: new(true)}},
		{"key,value\n", "b,\na,2\nc,3\n", Options{Header: new(true)}},
		{"key,value\n", "bo,Rome\nal,Rome\ncy,Oslo\n", Options{Header: new(true)}},
		{"key,value\n", "user/1,Al\nuser/2,7\nuser/3,8\n", Options{Header: new(true)}},
		{"key,value\n", "host,localhost\nport,80\nmode,fast\n", Options{Header: new(true)}},
		{"key,value\n", "host,localhost\nport,80\nlimit,5\n", Options{HeaderRows: 1}},
		{"key,value\n", "debug,false\nport,80\nlimit,5\n", Options{Header: new(true)}},
		{"key,value\n", "home,https://x.org\nport,80\nlimit,5\n", Options{Header: new(true)}},
		{"key,value\n", "host,db1.x.org\nport,80\nlimit,5\n", Options{Header: new(true)}},
		{"key,value\n", "db.user,shop\ndb.port,80\nlimit,5\n", Options{Header: new(true)}},
		{"key,value\n", "al,unlimited\nbo,1\ncy,2\ndi,3\ned,unlimited\n", Options{Header: new(true)}},
		{"", "save,Save\nemail,Email\nname,Name\ncancel,Cancel\n", Options{}},
		{"", "pear,a fruit\nfig,a tree\n" + strings.Repeat("ant,"+prose+"\n", 4), Options{}},
		{"", "bo,Rome\nal,Rome\ncy,Oslo\n", Options{}},
		{"", "al,Rome\nal,Oslo\ncy,Bern\n", Options{}},
		{"Prices,\nkey,value\n", "b,1\na,2\n", Options{HeaderRows: 2}},
		{"", "b,1\na,2\n", Options{HeaderRows: 2, Header: new(false)}}, // as in a resumed import
	} {
		want, _ := readWith(t, c.records, Options{Header: new(false)})
		if got, err := readWith(t, c.header+c.records, c.options); err != nil || got != want || got == "" {
			t.Errorf("%q is read as %s: %v", c.header+c.records, got, err)
		}
	}
}

func TestAnEmptyRowInAHeaderIsNoted(t *testing.T) {
	t.Parallel()
	for header, want := range map[string]bool{"a,b\n,\n": true, "a,b\n\n": true, "\n\"a\nb\",c\n": false} {
		s, err := Open(t.Context(), strings.NewReader(header+"bo,Rome\nal,Oslo\n"),
			&Options{Header: new(true), HeaderRows: 2})
		if err == nil {
			_, err = s.Next()
		}
		if err != nil {
			t.Fatal(err)
		}
		if strings.Contains(fmt.Sprint(s.Notes()), "empty rows") != want {
			t.Errorf("%q: %q", header, s.Notes())
		}
	}
}

func TestDoubtsAboutAHeaderAreNoted(t *testing.T) {
	t.Parallel()
	for file, want := range map[string]string{
		"name,city\nNom,Ville\nal,Oslo\n":     "Nom=Ville--header-rows 2",
		"a,1\nb,2\n":                          "line 1 was skipped",
		"key,value,expires\na,1,2030-01-31\n": "expires was ignored",
	} {
		s, err := Open(t.Context(), strings.NewReader(file), &Options{Header: new(true)})
		if err != nil {
			t.Fatal(err)
		}
		for err == nil {
			_, err = s.Next()
		}
		if got := fmt.Sprint(s.PossibleHeader()) + fmt.Sprint(s.Notes()); !strings.Contains(got, want) {
			t.Errorf("%q: %s", file, got)
		}
	}
}
